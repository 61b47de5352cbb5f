package peer;

import com.linecorp.decaton.processor.TaskMetadata;
import com.linecorp.decaton.processor.runtime.DecatonTask;
import com.linecorp.decaton.processor.runtime.ProcessorProperties;
import com.linecorp.decaton.processor.runtime.ProcessorsBuilder;
import com.linecorp.decaton.processor.runtime.Property;
import com.linecorp.decaton.processor.runtime.StaticPropertySupplier;
import com.linecorp.decaton.processor.runtime.SubscriptionBuilder;
import com.linecorp.decaton.processor.runtime.TaskExtractor;
import java.nio.ByteBuffer;
import java.nio.charset.StandardCharsets;
import java.util.Map;
import java.util.Properties;
import org.apache.kafka.clients.consumer.ConsumerConfig;
import org.apache.kafka.clients.consumer.ConsumerInterceptor;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.ConsumerRecords;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.common.TopicPartition;

/**
 * LINE's Decaton, to be compared with Keylane on the same broker and topic. Prints one JSON object.
 *
 * <p>Arguments: SERVERS TOPIC GROUP MESSAGES THREADS WORK_MICROS SECONDS PARTITIONS. It ends after
 * that many different messages, or after that many seconds.
 */
public final class DecatonPeer {
  /**
   * Overwrites the start of each payload with its partition and offset. The tally needs both, and
   * a processor finds them only in the logging context, which is discarded here.
   */
  public static final class PositionStamp implements ConsumerInterceptor<byte[], byte[]> {
    @Override
    public ConsumerRecords<byte[], byte[]> onConsume(ConsumerRecords<byte[], byte[]> records) {
      for (ConsumerRecord<byte[], byte[]> record : records) {
        ByteBuffer.wrap(record.value()).putInt(record.partition()).putLong(record.offset());
      }
      return records;
    }

    @Override
    public void onCommit(Map<TopicPartition, OffsetAndMetadata> offsets) {}

    @Override
    public void configure(Map<String, ?> configuration) {}

    @Override
    public void close() {}
  }

  public static void main(String[] args) throws Exception {
    if (args.length != 8 || Integer.parseInt(args[4]) % Integer.parseInt(args[7]) != 0) {
      System.err.println("usage: SERVERS TOPIC GROUP MESSAGES THREADS WORK_MICROS SECONDS PARTITIONS");
      System.err.println("THREADS must be a multiple of PARTITIONS");
      System.exit(2);
    }
    int concurrency = Integer.parseInt(args[4]) / Integer.parseInt(args[7]);
    Tally tally = new Tally(args);
    TaskMetadata metadata = TaskMetadata.builder().build();
    TaskExtractor<byte[]> asBytes =
        record -> new DecatonTask<>(metadata, record.value(), record.value());
    var processors =
        ProcessorsBuilder.consuming(args[1], asBytes)
            .thenProcess(
                (context, payload) -> {
                  Tally.sleep(tally.workNanos());
                  ByteBuffer position = ByteBuffer.wrap(payload);
                  String key = new String(context.key(), StandardCharsets.UTF_8);
                  tally.note(position.getInt(), position.getLong(), key);
                });
    var threads = Property.ofStatic(ProcessorProperties.CONFIG_PARTITION_CONCURRENCY, concurrency);
    SubscriptionBuilder.newBuilder("peer")
        .processorsBuilder(processors)
        .consumerConfig(properties(args[0], args[2]))
        .addProperties(StaticPropertySupplier.of(threads))
        .buildAndStart();
    System.out.println("{" + tally.await() + "}");
    System.out.flush();
    // The group is not used again, so its last commit does not matter.
    Runtime.getRuntime().halt(0);
  }

  private static Properties properties(String servers, String group) {
    Properties properties = new Properties();
    properties.put(ConsumerConfig.BOOTSTRAP_SERVERS_CONFIG, servers);
    properties.put(ConsumerConfig.GROUP_ID_CONFIG, group);
    properties.put(ConsumerConfig.AUTO_OFFSET_RESET_CONFIG, "earliest");
    properties.put(ConsumerConfig.INTERCEPTOR_CLASSES_CONFIG, PositionStamp.class.getName());
    return properties;
  }
}
