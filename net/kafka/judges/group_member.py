"""A member of the group in tools/test/chaos/groups.py, which describes its arguments and its output."""

import os
import select
import sys

from confluent_kafka import Consumer

brokers, protocol, name = sys.argv[1:]


def report(event, *numbers):
    os.write(1, f'{name} {event} {" ".join(map(str, numbers))}\n'.encode())


def on(event):
    return lambda _, partitions: [report(event, it.partition) for it in partitions]


settings = {'bootstrap.servers': brokers, 'group.protocol': protocol, 'group.id': 'mixed', 'auto.offset.reset': 'earliest', 'auto.commit.interval.ms': 200}
consumer = Consumer(settings | {'reconnect.backoff.max.ms': 1000})
consumer.subscribe(['mixed'], on_assign=on('takes'), on_revoke=on('releases'), on_lost=on('loses'))
while not select.select([sys.stdin], [], [], 0)[0]:
    if (message := consumer.poll(0.2)) is not None and not message.error():
        report('reads', message.partition(), message.offset())
consumer.close()
