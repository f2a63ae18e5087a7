// graphile-worker or pg-boss, as the argument says: a producer and workers. events.py describes the output.
const { setTimeout } = require('node:timers/promises');
const queues = require('../job_queues.js');

const emit = (operation, error = null) => console.log(JSON.stringify([operation, error]));
const fail = (operation) => (error) => emit(operation, `${error.code ?? 'Error'}: ${error.message ?? error}`);

// graphile-worker does not catch the loss of a connection while it completes a job. That counts as an error on either side.
process.on('unhandledRejection', fail('log'));

async function main() {
  const queue = await queues[process.argv[2]](() => emit('job'), fail('log'));
  for (;;) {
    await queue.add({}).then(() => emit('enqueue'), fail('enqueue'));
    await setTimeout(400);
  }
}

main();
