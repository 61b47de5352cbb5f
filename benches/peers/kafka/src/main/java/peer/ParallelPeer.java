package peer;

import io.confluent.parallelconsumer.PCRetriableException;
import io.confluent.parallelconsumer.ParallelConsumerOptions;
import io.confluent.parallelconsumer.ParallelConsumerOptions.ProcessingOrder;
import io.confluent.parallelconsumer.ParallelStreamProcessor;
import java.io.FileOutputStream;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.time.Instant;
import java.time.temporal.ChronoUnit;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.Properties;
import java.util.concurrent.TimeUnit;
import org.apache.kafka.clients.consumer.ConsumerConfig;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.apache.kafka.common.serialization.StringDeserializer;

/**
 * Confluent's Parallel Consumer in KEY order, to be compared with Keylane on the same broker and
 * topic. Prints one JSON object.
 *
 * <p>Arguments: SERVERS TOPIC GROUP MESSAGES THREADS WORK_MICROS SECONDS. It ends when it has got so
 * many different messages, or after so many seconds.
 *
 * <p>A payload may say when its message was due and how long its call takes: "p", microseconds since
 * 1970, microseconds of work, and 1 if its wait is measured. With the variable KEYLANE_PEER_FINISHED,
 * that file gets a line for each message that was handled.
 */
public final class ParallelPeer {
  /** From when a message was due to its call, in microseconds. */
  private final List<Long> waits = new ArrayList<>();
  private FileOutputStream finished;

  public static void main(String[] args) throws Exception {
    if (args.length != 7) {
      System.err.println("wanted: SERVERS TOPIC GROUP MESSAGES THREADS WORK_MICROS SECONDS");
      System.exit(2);
    }
    new ParallelPeer().run(args);
  }

  private void run(String[] args) throws Exception {
    int threads = Integer.parseInt(args[4]);
    String file = System.getenv("KEYLANE_PEER_FINISHED");
    finished = file == null ? null : new FileOutputStream(file, true);
    Tally tally = new Tally(args);
    // Keys as text: it tells arrays of bytes apart by their identity, and so would keep no order.
    var options =
        ParallelConsumerOptions.<String, byte[]>builder()
            .consumer(new KafkaConsumer<String, byte[]>(properties(args[0], args[2])))
            .ordering(ProcessingOrder.KEY)
            .maxConcurrency(threads);
    String buffer = System.getenv("KEYLANE_PEER_BUFFER");
    if (buffer != null) {
      options.messageBufferSize(Integer.parseInt(buffer));
    }
    var processor =
        ParallelStreamProcessor.<String, byte[]>createEosStreamProcessor(options.build());
    processor.subscribe(List.of(args[1]));
    processor.poll(
        context -> {
          ConsumerRecord<String, byte[]> record = context.getSingleConsumerRecord();
          if (record.key().startsWith("failing")) {
            throw new PCRetriableException("poison");
          }
          Tally.sleep(begin(record, tally.workNanos()));
          tally.note(record.partition(), record.offset(), record.key());
          end(record);
        });
    System.out.println("{" + tally.await() + ",\"waits_us\":" + percentiles() + "}");
    System.out.flush();
    if (waits.isEmpty() && tally.isComplete()) {
      processor.closeDontDrainFirst(Duration.ofSeconds(20));
    }
    // A call that never returns would keep it.
    Runtime.getRuntime().halt(0);
  }

  static Properties properties(String servers, String group) {
    Properties properties = new Properties();
    properties.put(ConsumerConfig.BOOTSTRAP_SERVERS_CONFIG, servers);
    properties.put(ConsumerConfig.GROUP_ID_CONFIG, group);
    properties.put(ConsumerConfig.ENABLE_AUTO_COMMIT_CONFIG, false);
    properties.put(ConsumerConfig.AUTO_OFFSET_RESET_CONFIG, "earliest");
    properties.put(ConsumerConfig.KEY_DESERIALIZER_CLASS_CONFIG, StringDeserializer.class);
    properties.put(ConsumerConfig.VALUE_DESERIALIZER_CLASS_CONFIG, ByteArrayDeserializer.class);
    return properties;
  }

  /** The call of a message begins. Returns how long it takes. */
  private long begin(ConsumerRecord<String, byte[]> record, long workNanos) {
    byte[] value = record.value();
    if (value.length == 0 || value[0] != 'p') {
      return workNanos;
    }
    String[] fields = new String(value, 1, value.length - 1, StandardCharsets.US_ASCII).split(" ");
    if (fields[2].equals("1")) {
      long now = ChronoUnit.MICROS.between(Instant.EPOCH, Instant.now());
      synchronized (waits) {
        waits.add(now - Long.parseLong(fields[0]));
      }
    }
    return TimeUnit.MICROSECONDS.toNanos(Long.parseLong(fields[1]));
  }

  /** One write a line, so that a kill leaves whole lines. */
  private void end(ConsumerRecord<String, byte[]> record) {
    if (finished == null) {
      return;
    }
    String line = record.partition() + " " + record.offset() + "\n";
    try {
      finished.write(line.getBytes(StandardCharsets.US_ASCII));
    } catch (IOException error) {
      throw new UncheckedIOException(error);
    }
  }

  private String percentiles() {
    synchronized (waits) {
      Collections.sort(waits);
      List<Long> at = new ArrayList<>();
      for (double quantile : waits.isEmpty() ? new double[0] : new double[] {.5, .9, .99, .999}) {
        at.add(waits.get((int) (quantile * (waits.size() - 1))));
      }
      return at.toString();
    }
  }
}
