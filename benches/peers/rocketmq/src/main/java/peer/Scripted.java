package peer;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Executors;
import java.util.concurrent.TimeUnit;
import java.util.stream.Stream;
import org.apache.rocketmq.client.consumer.DefaultMQPushConsumer;
import org.apache.rocketmq.client.consumer.MessageSelector;
import org.apache.rocketmq.client.consumer.listener.ConsumeOrderlyStatus;
import org.apache.rocketmq.client.consumer.listener.MessageListenerOrderly;
import org.apache.rocketmq.client.consumer.rebalance.AllocateMessageQueueAveragelyByCircle;
import org.apache.rocketmq.client.impl.factory.MQClientInstance;
import org.apache.rocketmq.client.producer.DefaultMQProducer;
import org.apache.rocketmq.client.producer.selector.SelectMessageQueueByHash;
import org.apache.rocketmq.common.UtilAll;
import org.apache.rocketmq.common.consumer.ConsumeFromWhere;
import org.apache.rocketmq.common.message.Message;
import org.apache.rocketmq.common.message.MessageExt;

/**
 * The Java side of the differential tests. Reads tab-separated commands until its input ends:
 *
 * <pre>
 * GROUP start NAME_SERVER TOPIC tags|sql FILTER first|last|MILLIS MAX_RECONSUME_TIMES BY_CIRCLE
 * GROUP stop
 * GROUP produce NAME_SERVER TOPIC ORDERS STEPS
 * GROUP batch NAME_SERVER TOPIC MESSAGES
 * </pre>
 *
 * Prints "GROUP done" or "GROUP failed REASON" for each command, and "GROUP call QUEUE ATTEMPT BODY"
 * for each listener call. The listener always suspends on the body "poison", and twice on "flaky".
 */
public final class Scripted {
  private static final Map<String, DefaultMQPushConsumer> CONSUMERS = new ConcurrentHashMap<>();
  /** The client gives up at start if the name server is slow. */
  private static final int TIMEOUT_MILLIS = 60_000;

  public static void main(String[] args) throws Exception {
    System.setProperty("rocketmq.client.rebalance.waitInterval", "1000");
    System.setProperty("com.rocketmq.remoting.client.connect.timeout", "" + TIMEOUT_MILLIS);
    // A lock request has a fixed timeout of 1 s, and a closed connection leaves the group.
    System.setProperty("com.rocketmq.remoting.client.closeSocketIfTimeout", "false");
    // The client's own timer stores offsets only after 10 s.
    Runnable persist =
        () -> CONSUMERS.values().forEach(c -> c.getDefaultMQPushConsumerImpl().persistConsumerOffset());
    Executors.newSingleThreadScheduledExecutor()
        .scheduleWithFixedDelay(persist, 0, 500, TimeUnit.MILLISECONDS);
    new BufferedReader(new InputStreamReader(System.in, UTF_8))
        .lines()
        .forEach(line -> new Thread(() -> run(line.split("\t", -1))).start());
    Runtime.getRuntime().halt(0);
  }

  private static void run(String[] command) {
    try {
      switch (command[1]) {
        case "start" -> start(command);
        case "stop" -> CONSUMERS.remove(command[0]).shutdown();
        case "produce" -> produce(command);
        case "batch" -> batch(command);
        default -> throw new IllegalArgumentException(command[1]);
      }
      System.out.println(command[0] + " done");
    } catch (Exception error) {
      System.out.println(command[0] + " failed " + error.toString().replace('\n', ' '));
    }
  }

  private static void start(String[] command) throws Exception {
    DefaultMQPushConsumer consumer = new DefaultMQPushConsumer(command[0]);
    consumer.setNamesrvAddr(command[2]);
    consumer.setMqClientApiTimeout(TIMEOUT_MILLIS);
    consumer.setPollNameServerInterval(1_000);
    consumer.setHeartbeatBrokerInterval(2_000);
    if (command[4].equals("sql")) {
      consumer.subscribe(command[3], MessageSelector.bySql(command[5]));
    } else {
      consumer.subscribe(command[3], command[5]);
    }
    switch (command[6]) {
      case "first" -> consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_FIRST_OFFSET);
      case "last" -> consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_LAST_OFFSET);
      default -> {
        consumer.setConsumeFromWhere(ConsumeFromWhere.CONSUME_FROM_TIMESTAMP);
        consumer.setConsumeTimestamp(UtilAll.timeMillisToHumanString3(Long.parseLong(command[6])));
      }
    }
    consumer.setMaxReconsumeTimes(Integer.parseInt(command[7]));
    if (Boolean.parseBoolean(command[8])) {
      consumer.setAllocateMessageQueueStrategy(new AllocateMessageQueueAveragelyByCircle());
    }
    consumer.setSuspendCurrentQueueTimeMillis(10);
    consumer.setAwaitTerminationMillisWhenShutdown(10_000);
    consumer.registerMessageListener(
        (MessageListenerOrderly) (batch, context) -> consume(command[0], batch.get(0)));
    try {
      consumer.start();
      MQClientInstance client = consumer.getDefaultMQPushConsumerImpl().getmQClientFactory();
      // A dead letter that times out is redelivered.
      client.getDefaultMQProducer().setSendMsgTimeout(TIMEOUT_MILLIS);
      // The start skips its check of the filter if the route is late.
      while (client.findBrokerAddrByTopic(command[3]) == null) {
        client.updateTopicRouteInfoFromNameServer(command[3]);
        Thread.sleep(100);
      }
      client.checkClientInBroker();
    } catch (Exception error) {
      consumer.shutdown();
      throw error;
    }
    CONSUMERS.put(command[0], consumer);
  }

  private static ConsumeOrderlyStatus consume(String group, MessageExt message) {
    String body = new String(message.getBody(), UTF_8);
    int attempt = message.getReconsumeTimes() + 1;
    System.out.println(group + " call " + message.getQueueId() + " " + attempt + " " + body);
    return body.equals("poison") || (body.equals("flaky") && attempt < 3)
        ? ConsumeOrderlyStatus.SUSPEND_CURRENT_QUEUE_A_MOMENT
        : ConsumeOrderlyStatus.SUCCESS;
  }

  private static DefaultMQProducer producer(String[] command) throws Exception {
    DefaultMQProducer producer = new DefaultMQProducer(command[0]);
    producer.setNamesrvAddr(command[2]);
    producer.setMqClientApiTimeout(TIMEOUT_MILLIS);
    producer.setSendMsgTimeout(TIMEOUT_MILLIS);
    producer.start();
    return producer;
  }

  /** Sends equal messages in one batch. */
  private static void batch(String[] command) throws Exception {
    DefaultMQProducer producer = producer(command);
    Stream<Message> deposits = Stream.generate(() -> new Message(command[3], "+100".getBytes(UTF_8)));
    producer.send(deposits.limit(Integer.parseInt(command[4])).toList());
    producer.shutdown();
  }

  /** Selects the queue by order id, and gives each message its own KEYS. */
  private static void produce(String[] command) throws Exception {
    DefaultMQProducer producer = producer(command);
    for (int order = 0; order < Integer.parseInt(command[4]); order++) {
      for (int step = 0; step < Integer.parseInt(command[5]); step++) {
        String body = "order-" + order + "/" + step;
        Message message = new Message(command[3], "", body, body.getBytes(UTF_8));
        producer.send(message, new SelectMessageQueueByHash(), "order-" + order);
      }
    }
    producer.shutdown();
  }
}
