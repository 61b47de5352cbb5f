package peer;

import com.sun.management.OperatingSystemMXBean;
import java.lang.management.ManagementFactory;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.BitSet;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicLong;

/**
 * Counts, checks and times a peer's messages, as `tally.rs` and `windows.rs` do for Keylane. Offsets
 * must start at 0 and have no gaps.
 */
final class Tally {
  private static final class Queue {
    final BitSet handled = new BitSet();
    final Map<String, Long> lastOffsetByKey = new HashMap<>();

    synchronized int end() {
      return handled.length();
    }

    synchronized long missingBelow(int end) {
      return end - handled.get(0, end).cardinality();
    }
  }

  private final Map<Object, Queue> queues = new ConcurrentHashMap<>();
  private final AtomicLong delivered = new AtomicLong();
  private final AtomicLong duplicates = new AtomicLong();
  private final AtomicLong outOfOrder = new AtomicLong();
  private final AtomicLong last = new AtomicLong();
  private final CountDownLatch started = new CountDownLatch(1);
  private final CountDownLatch all = new CountDownLatch(1);
  private final long start = System.nanoTime();
  private final double cpuBefore = cpuSeconds();
  private final long messages;
  private final long seconds;
  private volatile long first;
  private volatile long workNanos;

  /** Takes the arguments of every peer: ADDRESS TOPIC GROUP MESSAGES THREADS WORK_MICROS SECONDS. */
  Tally(String[] args) {
    messages = Long.parseLong(args[3]);
    workNanos = TimeUnit.MICROSECONDS.toNanos(Long.parseLong(args[5]));
    seconds = Long.parseLong(args[6]);
  }

  /** How long a call has to sleep: zero after the last window. */
  long workNanos() {
    return workNanos;
  }

  static void sleep(long nanos) {
    try {
      TimeUnit.NANOSECONDS.sleep(nanos);
    } catch (InterruptedException interrupted) {
      Thread.currentThread().interrupt();
    }
  }

  /** Records a handled message. */
  void note(Object queueId, long offset, String key) {
    Queue queue = queues.computeIfAbsent(queueId, id -> new Queue());
    int bit = Math.toIntExact(offset);
    synchronized (queue) {
      if (queue.handled.get(bit)) {
        duplicates.incrementAndGet();
        return;
      }
      queue.handled.set(bit);
      Long before = queue.lastOffsetByKey.put(key, offset);
      if (before != null && before > offset) {
        outOfOrder.incrementAndGet();
      }
    }
    long now = System.nanoTime() - start;
    last.accumulateAndGet(now, Math::max);
    long count = delivered.incrementAndGet();
    if (count == 1) {
      first = now;
      started.countDown();
    }
    if (count == messages) {
      all.countDown();
    }
  }

  boolean isComplete() {
    return delivered.get() >= messages;
  }

  /** Waits for all messages, or for the windows if there are any. Returns the result's JSON fields. */
  String await() throws InterruptedException {
    String schedule = System.getenv("KEYLANE_PEER_WINDOWS");
    String windows = "";
    if (schedule == null) {
      all.await(seconds, TimeUnit.SECONDS);
    } else if (started.await(seconds, TimeUnit.SECONDS)) {
      long[] numbers = Arrays.stream(schedule.split(",")).mapToLong(Long::parseLong).toArray();
      List<String> samples = sample(numbers[0], numbers[1], numbers[2]);
      windows = ",\"windows\":{\"samples\":" + samples + ",\"lost\":" + settle() + "}";
    }
    return String.format(
        Locale.ROOT,
        "%s,\"order_violations\":%d,\"duplicates\":%d%s",
        progress(last.get()), outOfOrder.get(), duplicates.get(), windows);
  }

  private List<String> sample(long warmUp, long window, long rounds) throws InterruptedException {
    List<String> samples = new ArrayList<>();
    for (long round = 0; round <= rounds; round++) {
      TimeUnit.SECONDS.sleep(round == 0 ? warmUp : window);
      samples.add("{" + progress(System.nanoTime() - start) + "}");
    }
    return samples;
  }

  private String progress(long now) {
    return String.format(
        Locale.ROOT,
        "\"delivered\":%d,\"elapsed_s\":%.6f,\"cpu_s\":%.2f",
        delivered.get(), (now - first) / 1e9, cpuSeconds() - cpuBefore);
  }

  /** Waits for the messages that have been overtaken so far, and returns how many did not arrive. */
  private long settle() throws InterruptedException {
    Map<Queue, Integer> ends = new HashMap<>();
    queues.values().forEach(queue -> ends.put(queue, queue.end()));
    workNanos = 0;
    long deadline = System.nanoTime() + TimeUnit.SECONDS.toNanos(30);
    while (true) {
      long missing = ends.keySet().stream().mapToLong(it -> it.missingBelow(ends.get(it))).sum();
      if (missing == 0 || System.nanoTime() - deadline >= 0) {
        return missing;
      }
      Thread.sleep(20);
    }
  }

  private static double cpuSeconds() {
    var system = (OperatingSystemMXBean) ManagementFactory.getOperatingSystemMXBean();
    return system.getProcessCpuTime() / 1e9;
  }
}
