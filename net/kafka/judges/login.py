"""Logs in with confluent-kafka, produces a word, and consumes it in the group of that name. The arguments are those of Login.java."""

import sys

from confluent_kafka import Consumer, KafkaError, Producer

brokers, protocol, mechanism, user, password, ca, topic, word = sys.argv[1:]
errors, deliveries = [], []
settings = {'bootstrap.servers': brokers, 'security.protocol': protocol, 'sasl.mechanism': mechanism, 'sasl.username': user, 'sasl.password': password}
settings |= {'ssl.ca.location': ca, 'error_cb': errors.append}

producer = Producer(settings)
producer.produce(topic, word, on_delivery=lambda error, _: deliveries.append(error))
while not deliveries:
    producer.poll(0.1)
    # librdkafka would keep trying.
    if rejections := [error for error in errors if error.code() == KafkaError._AUTHENTICATION]:
        sys.exit(rejections[0].str())
if deliveries[0]:
    sys.exit(deliveries[0].str())

consumer = Consumer(settings | {'group.id': word, 'auto.offset.reset': 'earliest'})
consumer.subscribe([topic])
while (record := consumer.poll(1)) is None or record.value() != word.encode():
    pass
consumer.close()
print(word)
