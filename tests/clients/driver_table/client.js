// Client for node-postgres and postgres.js. tests/interop/driver_table/drivers.rs describes its input and output.

const readline = require('readline');
const pg = require('pg');

async function readEach(keys, query) {
  const values = [];
  for (const key of keys) {
    const rows = await query(key);
    values.push(rows[0].value);
  }
  return values;
}

async function openNodePostgres(way, port, text) {
  const client = new pg.Client({ port });
  await client.connect();
  const name = way === 'with a name' ? 's1' : undefined;
  return async (keys, inTransaction) => {
    if (inTransaction) await client.query('BEGIN');
    try {
      return await readEach(keys, async (key) => (await client.query({ name, text, values: [key] })).rows);
    } finally {
      if (inTransaction) await client.query('COMMIT');
    }
  };
}

async function openPostgresJs(way, port, text) {
  // The package is an ES module, and only `require` searches NODE_PATH.
  const { default: postgres } = await import(require.resolve('postgres'));
  const pool = postgres({ port, max: 1, prepare: way !== 'prepare: false' });
  // The argument that a tagged template would pass.
  const template = Object.assign(text.split('$1'), { raw: text.split('$1') });
  return (keys, inTransaction) => {
    const read = (sql) => readEach(keys, (key) => sql(template, key));
    return inTransaction ? pool.begin(read) : read(pool);
  };
}

async function main() {
  const sessions = {};
  for await (const line of readline.createInterface({ input: process.stdin })) {
    const [driver, way, port, text, scope, ...keys] = line.split('\t');
    const open = driver === 'postgres.js' ? openPostgresJs : openNodePostgres;
    sessions[port + text] ??= await open(way, Number(port), text);
    try {
      console.log(...(await sessions[port + text](keys, scope === 'transaction')));
    } catch (error) {
      console.log('error', error.code ?? error.message);
    }
  }
  process.exit();
}

main();
