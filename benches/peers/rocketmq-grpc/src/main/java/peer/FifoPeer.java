package peer;

import java.lang.management.ManagementFactory;
import java.time.Duration;
import java.util.Locale;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.locks.LockSupport;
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
  /** The queue and offset of each message that was handled. */
  private final Set<String> handled = ConcurrentHashMap.newKeySet();
  /** The last offset of each message group in each queue. */
  private final Map<String, Long> groups = new ConcurrentHashMap<>();
  private final AtomicLong duplicates = new AtomicLong();
  private final AtomicLong outOfOrder = new AtomicLong();
  private final AtomicLong first = new AtomicLong();
  private final AtomicLong last = new AtomicLong();

  public static void main(String[] args) throws Exception {
    if (args.length != 8) {
      System.err.println("wanted: PROXY TOPIC GROUP MESSAGES THREADS WORK_MICROS SECONDS ACCELERATED");
      System.exit(2);
    }
    new FifoPeer().run(args);
  }

  private void run(String[] args) throws Exception {
    long messages = Long.parseLong(args[3]);
    long workNanos = TimeUnit.MICROSECONDS.toNanos(Long.parseLong(args[5]));
    CountDownLatch all = new CountDownLatch(1);
    ClientConfiguration client =
        ClientConfiguration.newBuilder()
            .setEndpoints(args[0])
            .enableSsl(false)
            // A cold proxy on a busy machine needs more than the default of 3 s.
            .setRequestTimeout(Duration.ofSeconds(30))
            .build();
    double cpuBefore = cpuSeconds();
    ClientServiceProvider.loadService()
        .newPushConsumerBuilder()
        .setClientConfiguration(client)
        .setConsumerGroup(args[2])
        .setSubscriptionExpressions(Map.of(args[1], FilterExpression.SUB_ALL))
        .setConsumptionThreadCount(Integer.parseInt(args[4]))
        .setEnableFifoConsumeAccelerator(Boolean.parseBoolean(args[7]))
        .setMessageListener(
            message -> {
              sleep(workNanos);
              note((MessageViewImpl) message);
              if (handled.size() >= messages) {
                all.countDown();
              }
              return ConsumeResult.SUCCESS;
            })
        .build();
    all.await(Long.parseLong(args[6]), TimeUnit.SECONDS);
    System.out.printf(
        Locale.ROOT,
        "{\"delivered\":%d,\"elapsed_s\":%.6f,\"order_violations\":%d,\"duplicates\":%d,"
            + "\"cpu_s\":%.2f}%n",
        handled.size(),
        Math.max(0, last.get() - first.get()) / 1e9,
        outOfOrder.get(),
        duplicates.get(),
        cpuSeconds() - cpuBefore);
    System.out.flush();
    // Closing the consumer would wait for its long polls.
    Runtime.getRuntime().halt(0);
  }

  private void note(MessageViewImpl message) {
    long now = System.nanoTime();
    first.compareAndSet(0, now);
    // The proxy serves a request from any of the broker's queues, so getMessageQueue() can name
    // another one. The receipt handle has the real broker and queue.
    String[] handle = message.getReceiptHandle().split(" ");
    String place = handle[5] + "/" + handle[6] + "/";
    if (!handled.add(place + message.getOffset())) {
      duplicates.incrementAndGet();
      return;
    }
    Long before = groups.put(place + message.getMessageGroup().orElse(""), message.getOffset());
    if (before != null && before > message.getOffset()) {
      outOfOrder.incrementAndGet();
    }
    last.accumulateAndGet(now, Math::max);
  }

  private static void sleep(long nanos) {
    long until = System.nanoTime() + nanos;
    for (long left = nanos; left > 0; left = until - System.nanoTime()) {
      LockSupport.parkNanos(left);
    }
  }

  private static double cpuSeconds() {
    var system = (com.sun.management.OperatingSystemMXBean)
        ManagementFactory.getOperatingSystemMXBean();
    return system.getProcessCpuTime() / 1e9;
  }
}
