package peer;

import io.confluent.parallelconsumer.ParallelConsumerOptions;
import io.confluent.parallelconsumer.ParallelConsumerOptions.ProcessingOrder;
import io.confluent.parallelconsumer.ParallelStreamProcessor;
import java.util.List;
import java.util.Map;
import java.util.concurrent.TimeUnit;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerConfig;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.ByteArraySerializer;
import org.apache.kafka.common.serialization.StringSerializer;

/**
 * Copies one topic to another with Parallel Consumer's produce flow, in KEY order and at least once.
 *
 * <p>Arguments: SERVERS INPUT GROUP OUTPUT THREADS WORK_MICROS. It ends when its standard input
 * closes.
 */
public final class ProducingPeer {
  public static void main(String[] args) throws Exception {
    if (args.length != 6) {
      System.err.println("wanted: SERVERS INPUT GROUP OUTPUT THREADS WORK_MICROS");
      System.exit(2);
    }
    String output = args[3];
    long workNanos = TimeUnit.MICROSECONDS.toNanos(Long.parseLong(args[5]));
    Map<String, Object> servers = Map.of(ProducerConfig.BOOTSTRAP_SERVERS_CONFIG, args[0]);
    var options =
        ParallelConsumerOptions.<String, byte[]>builder()
            .consumer(new KafkaConsumer<String, byte[]>(ParallelPeer.properties(args[0], args[2])))
            .producer(
                new KafkaProducer<>(servers, new StringSerializer(), new ByteArraySerializer()))
            .ordering(ProcessingOrder.KEY)
            .maxConcurrency(Integer.parseInt(args[4]))
            .build();
    var processor = ParallelStreamProcessor.<String, byte[]>createEosStreamProcessor(options);
    processor.subscribe(List.of(args[1]));
    processor.pollAndProduce(
        context -> {
          var record = context.getSingleConsumerRecord();
          Tally.sleep(workNanos);
          return new ProducerRecord<>(output, record.key(), record.value());
        });
    System.in.read();
    Runtime.getRuntime().halt(0);
  }
}
