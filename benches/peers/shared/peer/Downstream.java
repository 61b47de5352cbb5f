package peer;

import java.io.IOException;
import java.io.PrintStream;
import java.time.Instant;
import java.time.temporal.ChronoUnit;
import java.util.List;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.atomic.AtomicBoolean;

/**
 * The service that a group member of the lab calls. It prints "started" at once, "called" when the
 * first call begins, and a line after each call: queue, offset, start and end in microseconds since
 * 1970, key, and "failed" if it has. After a line on the standard input, calls succeed at once.
 *
 * <p>A member's arguments are ADDRESS TOPICS GROUP WORK_MILLIS FAILING_KEYS FAILING_PERCENT QUEUES
 * HANGING_QUEUES. Commas separate the topics, and the queues, which have the form TOPIC:INDEX. A
 * call reports its queue's position in that list, and never ends if that is below HANGING_QUEUES.
 * Keys are numbers: those below FAILING_KEYS always fail, and so does that share of other calls.
 */
final class Downstream {
  final String address;
  final List<String> topics;
  final String group;
  private final long workMillis;
  private final long failingKeys;
  private final int failingPercent;
  private final List<String> queues;
  private final int hangingQueues;
  private final PrintStream out = new PrintStream(System.out, true);
  private final AtomicBoolean called = new AtomicBoolean();
  private volatile boolean instant;

  Downstream(String[] args) {
    address = args[0];
    topics = List.of(args[1].split(","));
    group = args[2];
    workMillis = Long.parseLong(args[3]);
    failingKeys = Long.parseLong(args[4]);
    failingPercent = Integer.parseInt(args[5]);
    queues = List.of(args[6].split(","));
    hangingQueues = Integer.parseInt(args[7]);
    out.println("started");
  }

  /** Returns when the standard input ends. */
  void followInput() throws IOException {
    while (System.in.read() >= 0) {
      instant = true;
    }
  }

  /** Returns whether the call has succeeded. */
  boolean call(String topic, int index, long offset, String key) {
    if (!called.getAndSet(true)) {
      out.println("called");
    }
    int queue = queues.indexOf(topic + ":" + index);
    long start = nowMicros();
    try {
      Thread.sleep(instant ? 0 : queue >= 0 && queue < hangingQueues ? Long.MAX_VALUE : workMillis);
    } catch (InterruptedException interrupted) {
      Thread.currentThread().interrupt();
      return false;
    }
    boolean fails = !instant && fails(key);
    String call = queue + " " + offset + " " + start + " " + nowMicros() + " " + key;
    out.println(fails ? call + " failed" : call);
    return !fails;
  }

  private boolean fails(String key) {
    return Long.parseLong(key) < failingKeys
        || ThreadLocalRandom.current().nextInt(100) < failingPercent;
  }

  private static long nowMicros() {
    return ChronoUnit.MICROS.between(Instant.EPOCH, Instant.now());
  }
}
