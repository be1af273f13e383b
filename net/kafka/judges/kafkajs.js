// Prints the topic, the offset and the value's length of each record in the given topics, which have one partition each.
// It ends when it has seen the last offset of each. Arguments: BROKERS TOPIC...
const { Kafka, logLevel } = require('kafkajs');

const [brokers, ...topics] = process.argv.slice(2);
const consumer = new Kafka({ brokers: brokers.split(','), logLevel: logLevel.NOTHING }).consumer({ groupId: 'kafkajs' });
const unfinished = new Set(topics);

async function eachBatch({ batch }) {
  for (const message of batch.messages) {
    console.log(batch.topic, message.offset, message.value.length);
    if (Number(message.offset) + 1 === Number(batch.highWatermark)) unfinished.delete(batch.topic);
  }
  if (unfinished.size === 0) process.exit(0);
}

consumer.connect().then(() => consumer.subscribe({ topics, fromBeginning: true })).then(() => consumer.run({ eachBatch }));
