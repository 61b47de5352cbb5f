# The benchmark's optional row: Bento, from Kafka to HTTP at the same concurrency.
http:
  enabled: false
input:
  kafka_franz:
    seed_brokers: ["${KEYLANE_KAFKA}"]
    topics: ["${TOPIC}"]
    consumer_group: ${GROUP}
output:
  http_client:
    url: ${URL}
    verb: POST
    max_in_flight: ${CONCURRENCY}
