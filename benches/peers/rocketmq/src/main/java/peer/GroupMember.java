package peer;

import java.io.PrintStream;
import java.time.Instant;
import java.time.temporal.ChronoUnit;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.atomic.AtomicBoolean;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeOrderlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerOrderly;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.MessageExt;

/**
 * A member of a group, to stand beside Keylane's. Prints "started" before it starts its client,
 * "called" when its first call begins, and a line after each call: queue, offset, start and end in
 * microseconds since 1970, key, and "failed" if it has. After a line on its standard input, calls
 * succeed at once. When that input ends, it leaves the group and prints "left".
 *
 * <p>Arguments: NAME_SERVER TOPICS GROUP WORK_MILLIS [FAILING_KEYS FAILING_PERCENT]. Commas separate
 * the topics. With the last two, keys are numbers: those below FAILING_KEYS always fail, and so does
 * that share of other calls.
 */
public final class GroupMember {
  private static final AtomicBoolean CALLED = new AtomicBoolean();
  private static volatile boolean instant;

  public static void main(String[] args) throws Exception {
    if (args.length != 4 && args.length != 6) {
      System.err.println("wanted: NAME_SERVER TOPICS GROUP WORK_MILLIS [FAILING_KEYS FAILING_PERCENT]");
      System.exit(2);
    }
    long work = Long.parseLong(args[3]);
    PrintStream out = new PrintStream(System.out, true);
    out.println("started");
    DefaultMQPushConsumer consumer = start(args, work, out);
    while (System.in.read() >= 0) {
      instant = true;
    }
    consumer.shutdown();
    out.println("left");
    System.exit(0);
  }

  /** Java's client gives up where the name server's first answer is late, as on a busy machine. */
  private static DefaultMQPushConsumer start(String[] args, long work, PrintStream out)
      throws Exception {
    for (int attempt = 1; ; attempt++) {
      DefaultMQPushConsumer consumer = member(args, work, out);
      try {
        consumer.start();
        return consumer;
      } catch (IllegalStateException late) {
        consumer.shutdown();
        if (attempt == 10) {
          throw late;
        }
      }
    }
  }

  private static DefaultMQPushConsumer member(String[] args, long work, PrintStream out)
      throws Exception {
    DefaultMQPushConsumer consumer = new DefaultMQPushConsumer(args[2]);
    consumer.setNamesrvAddr(args[0]);
    consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
    consumer.setConsumeMessageBatchMaxSize(1);
    // What is handled when it leaves is finished, and its offset stored.
    consumer.setAwaitTerminationMillisWhenShutdown(10_000);
    for (String topic : args[1].split(",")) {
      consumer.subscribe(topic, "*");
    }
    consumer.registerMessageListener(
        (MessageListenerOrderly)
            (batch, context) -> {
              for (MessageExt message : batch) {
                if (!CALLED.getAndSet(true)) {
                  out.println("called");
                }
                long start = nowMicros();
                try {
                  Thread.sleep(instant ? 0 : work);
                } catch (InterruptedException interrupted) {
                  Thread.currentThread().interrupt();
                  return ConsumeOrderlyStatus.SUSPEND_CURRENT_QUEUE_A_MOMENT;
                }
                String place = message.getQueueId() + " " + message.getQueueOffset();
                String call = place + " " + start + " " + nowMicros() + " " + message.getKeys();
                if (fails(args, message)) {
                  out.println(call + " failed");
                  return ConsumeOrderlyStatus.SUSPEND_CURRENT_QUEUE_A_MOMENT;
                }
                out.println(call);
              }
              return ConsumeOrderlyStatus.SUCCESS;
            });
    return consumer;
  }

  private static boolean fails(String[] args, MessageExt message) {
    if (instant || args.length == 4) {
      return false;
    }
    return Long.parseLong(message.getKeys()) < Long.parseLong(args[4])
        || ThreadLocalRandom.current().nextInt(100) < Integer.parseInt(args[5]);
  }

  private static long nowMicros() {
    return ChronoUnit.MICROS.between(Instant.EPOCH, Instant.now());
  }
}
