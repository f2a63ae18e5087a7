// Imports rows with node-postgres and postgres.js. tests/interop/driver_table/lost_transactions.rs describes its input and output.

const readline = require('readline');
const pg = require('pg');

async function withNodePostgres(port, importRows) {
  const client = new pg.Client({ port });
  // Without a listener, the loss of an idle connection ends the process.
  client.on('error', () => {});
  await client.connect();
  try {
    await client.query('BEGIN');
    await importRows(async (insert) => {
      await client.query('SAVEPOINT row');
      try {
        await client.query(insert);
        await client.query('RELEASE row');
      } catch (error) {
        await client.query('ROLLBACK TO row');
        throw error;
      }
    });
    await client.query('COMMIT');
  } finally {
    await client.end();
  }
}

async function withPostgresJs(port, importRows) {
  // The package is an ES module, and only `require` searches NODE_PATH.
  const { default: postgres } = await import(require.resolve('postgres'));
  const pool = postgres({ port, max: 1, fetch_types: false, onnotice: () => {} });
  try {
    await pool.begin((sql) => importRows((insert) => sql.savepoint((nested) => nested.unsafe(insert))));
  } finally {
    await pool.end({ timeout: 0 });
  }
}

async function main() {
  for await (const line of readline.createInterface({ input: process.stdin })) {
    const [driver, port, run, ...rows] = line.split('\t');
    const accepted = [];
    const importRows = async (insertInSavepoint) => {
      for (const row of rows) {
        await insertInSavepoint(`INSERT INTO imported VALUES (${run}, ${row})`).then(() => accepted.push(row), () => {});
      }
    };
    try {
      await (driver === 'postgres.js' ? withPostgresJs : withNodePostgres)(Number(port), importRows);
      console.log('committed', ...accepted);
    } catch (error) {
      console.log('failed', JSON.stringify(error.message));
    }
  }
  process.exit();
}

main();
