package peer;

import java.time.Duration;
import java.util.Map;
import org.apache.rocketmq.client.apis.ClientConfiguration;
import org.apache.rocketmq.client.apis.ClientServiceProvider;
import org.apache.rocketmq.client.apis.consumer.ConsumeResult;
import org.apache.rocketmq.client.apis.consumer.FilterExpression;
import org.apache.rocketmq.client.java.message.MessageViewImpl;

/**
 * The gRPC client's push consumer in a FIFO group. Prints one JSON object.
 *
 * <p>Arguments: PROXY TOPIC GROUP MESSAGES THREADS WORK_MICROS SECONDS ACCELERATED. It ends after
 * that many different messages or seconds. ACCELERATED is true or false.
 */
public final class FifoPeer {
  public static void main(String[] args) throws Exception {
    if (args.length != 8) {
      System.err.println("wanted: PROXY TOPIC GROUP MESSAGES THREADS WORK_MICROS SECONDS ACCELERATED");
      System.exit(2);
    }
    ClientConfiguration client =
        ClientConfiguration.newBuilder()
            .setEndpoints(args[0])
            .enableSsl(false)
            // A cold proxy on a busy machine needs more than the default of 3 s.
            .setRequestTimeout(Duration.ofSeconds(30))
            .build();
    Tally tally = new Tally(args);
    ClientServiceProvider.loadService()
        .newPushConsumerBuilder()
        .setClientConfiguration(client)
        .setConsumerGroup(args[2])
        .setSubscriptionExpressions(Map.of(args[1], FilterExpression.SUB_ALL))
        .setConsumptionThreadCount(Integer.parseInt(args[4]))
        .setEnableFifoConsumeAccelerator(Boolean.parseBoolean(args[7]))
        .setMessageListener(
            message -> {
              Tally.sleep(tally.workNanos());
              note(tally, (MessageViewImpl) message);
              return ConsumeResult.SUCCESS;
            })
        .build();
    System.out.println("{" + tally.await() + "}");
    System.out.flush();
    // Closing the consumer would wait for its long polls.
    Runtime.getRuntime().halt(0);
  }

  private static void note(Tally tally, MessageViewImpl message) {
    // The proxy serves a request from any of the broker's queues, so getMessageQueue() can name
    // another one. The receipt handle has the real broker and queue.
    String[] handle = message.getReceiptHandle().split(" ");
    String queue = handle[5] + "/" + handle[6];
    tally.note(queue, message.getOffset(), message.getMessageGroup().orElse(""));
  }
}
