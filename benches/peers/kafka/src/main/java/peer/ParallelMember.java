package peer;

import io.confluent.parallelconsumer.ParallelConsumerOptions;
import io.confluent.parallelconsumer.ParallelConsumerOptions.ProcessingOrder;
import io.confluent.parallelconsumer.ParallelStreamProcessor;
import org.apache.kafka.clients.consumer.KafkaConsumer;

/**
 * Confluent's Parallel Consumer, in KEY order and with 64 threads, as a member of one of the lab's
 * groups. {@link Downstream} describes its arguments and its output. It leaves the group when its
 * standard input ends.
 */
public final class ParallelMember {
  public static void main(String[] args) throws Exception {
    Downstream downstream = new Downstream(args);
    var properties = ParallelPeer.properties(downstream.address, downstream.group);
    var options =
        ParallelConsumerOptions.<String, byte[]>builder()
            .consumer(new KafkaConsumer<String, byte[]>(properties))
            .ordering(ProcessingOrder.KEY)
            .maxConcurrency(64);
    var processor =
        ParallelStreamProcessor.<String, byte[]>createEosStreamProcessor(options.build());
    processor.subscribe(downstream.topics);
    processor.poll(
        context -> {
          var it = context.getSingleConsumerRecord();
          if (!downstream.call(it.topic(), it.partition(), it.offset(), it.key())) {
            throw new IllegalStateException("the lab makes this call fail");
          }
        });
    downstream.followInput();
    try {
      processor.closeDontDrainFirst();
    } finally {
      // After a timeout, its threads would keep the process alive.
      Runtime.getRuntime().halt(0);
    }
  }
}
