package peer;

import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeOrderlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerOrderly;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.MessageExt;

/**
 * Java's orderly consumer as a member of one of the lab's groups. {@link Downstream} describes its
 * arguments and its output. It leaves the group when its standard input ends.
 */
public final class GroupMember {
  public static void main(String[] args) throws Exception {
    Downstream downstream = new Downstream(args);
    DefaultMQPushConsumer consumer = start(downstream);
    downstream.followInput();
    consumer.shutdown();
    System.exit(0);
  }

  /** Java's client gives up where the name server's first answer is late, as on a busy machine. */
  private static DefaultMQPushConsumer start(Downstream downstream) throws Exception {
    for (int attempt = 1; ; attempt++) {
      DefaultMQPushConsumer consumer = member(downstream);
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

  private static DefaultMQPushConsumer member(Downstream downstream) throws Exception {
    DefaultMQPushConsumer consumer = new DefaultMQPushConsumer(downstream.group);
    consumer.setNamesrvAddr(downstream.address);
    consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
    consumer.setConsumeMessageBatchMaxSize(1);
    // What is handled when it leaves is finished, and its offset stored.
    consumer.setAwaitTerminationMillisWhenShutdown(10_000);
    for (String topic : downstream.topics) {
      consumer.subscribe(topic, "*");
    }
    consumer.registerMessageListener(
        (MessageListenerOrderly)
            (batch, context) -> {
              MessageExt it = batch.getFirst();
              return downstream.call(it.getTopic(), it.getQueueId(), it.getQueueOffset(), it.getKeys())
                  ? ConsumeOrderlyStatus.SUCCESS
                  : ConsumeOrderlyStatus.SUSPEND_CURRENT_QUEUE_A_MOMENT;
            });
    return consumer;
  }
}
