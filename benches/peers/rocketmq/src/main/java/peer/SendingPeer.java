package peer;

import java.util.concurrent.TimeUnit;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.listener.ConsumeOrderlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerOrderly;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.selector.SelectMessageQueueByHash;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;

/**
 * Copies one topic to another with an orderly listener that sends each message to its key's queue.
 *
 * <p>Arguments: NAME_SERVER INPUT GROUP OUTPUT THREADS WORK_MICROS. It ends when its standard input
 * closes.
 */
public final class SendingPeer {
  public static void main(String[] args) throws Exception {
    if (args.length != 6) {
      System.err.println("wanted: NAME_SERVER INPUT GROUP OUTPUT THREADS WORK_MICROS");
      System.exit(2);
    }
    String output = args[3];
    int threads = Integer.parseInt(args[4]);
    long workNanos = TimeUnit.MICROSECONDS.toNanos(Long.parseLong(args[5]));
    DefaultMQProducer producer = new DefaultMQProducer(args[2] + "-producer");
    producer.setNamesrvAddr(args[0]);
    producer.start();
    DefaultMQPushConsumer consumer = new DefaultMQPushConsumer(args[2]);
    consumer.setNamesrvAddr(args[0]);
    consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
    consumer.setConsumeThreadMin(threads);
    consumer.setConsumeThreadMax(threads);
    consumer.subscribe(args[1], "*");
    var selector = new SelectMessageQueueByHash();
    consumer.registerMessageListener(
        (MessageListenerOrderly)
            (batch, context) -> {
              for (MessageExt message : batch) {
                Tally.sleep(workNanos);
                try {
                  Message copy = new Message(output, "", message.getKeys(), message.getBody());
                  producer.send(copy, selector, message.getKeys());
                } catch (Exception failure) {
                  return ConsumeOrderlyStatus.SUSPEND_CURRENT_QUEUE_A_MOMENT;
                }
              }
              return ConsumeOrderlyStatus.SUCCESS;
            });
    consumer.start();
    System.in.read();
    Runtime.getRuntime().halt(0);
  }
}
