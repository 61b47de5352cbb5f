package peer;

import java.util.List;
import java.util.TreeSet;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeOrderlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerOrderly;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.MessageExt;

/**
 * The Java client's orderly consumer, to be compared with Keylane on the same broker and topic, and
 * to be a member of the same group. Prints one JSON object.
 *
 * <p>Arguments: NAME_SERVER TOPIC GROUP MESSAGES THREADS WORK_MICROS SECONDS. It ends when it has
 * got so many different messages, or after so many seconds.
 */
public final class OrderlyPeer {
  public static void main(String[] args) throws Exception {
    if (args.length != 7) {
      System.err.println(
          "wanted: NAME_SERVER TOPIC GROUP MESSAGES THREADS WORK_MICROS SECONDS");
      System.exit(2);
    }
    int threads = Integer.parseInt(args[4]);
    DefaultMQPushConsumer consumer = new DefaultMQPushConsumer(args[2]);
    consumer.setNamesrvAddr(args[0]);
    consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
    consumer.setConsumeThreadMin(threads);
    consumer.setConsumeThreadMax(threads);
    consumer.setConsumeMessageBatchMaxSize(1);
    consumer.setPullBatchSize(1024);
    consumer.subscribe(args[1], "*");
    Tally tally = new Tally(args);
    consumer.registerMessageListener(
        (MessageListenerOrderly)
            (batch, context) -> {
              for (MessageExt message : batch) {
                Tally.sleep(tally.workNanos());
                tally.note(context.getMessageQueue(), message.getQueueOffset(), message.getKeys());
              }
              return ConsumeOrderlyStatus.SUCCESS;
            });
    consumer.start();
    System.out.println("{" + tally.await() + ",\"queues\":" + queues(consumer) + "}");
    consumer.shutdown();
    System.exit(0);
  }

  /** The numbers of the queues that messages came from, and those that are this member's now. */
  private static String queues(DefaultMQPushConsumer consumer) {
    TreeSet<Integer> own = new TreeSet<>();
    consumer.getDefaultMQPushConsumerImpl().getRebalanceImpl().getProcessQueueTable().keySet()
        .stream()
        .filter(queue -> !queue.getTopic().startsWith("%"))
        .forEach(queue -> own.add(queue.getQueueId()));
    return List.copyOf(own).toString();
  }
}
