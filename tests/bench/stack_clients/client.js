// The stacks of Node.js. ../stacks.py describes the input and the output.
// Each function opens a pool, and returns the function for a request.
const readline = require('readline');
const { BY_NUMBER, BY_TEXT, BY_LIST, WRITE } = process.env;

const withSql = (query) => async (kind, key, email) => {
  const first = await query(BY_NUMBER, key);
  if (kind === 'write') await query(WRITE, key);
  return [...first, ...(await query(BY_TEXT, email)), ...(await query(BY_LIST, [key, key + 1, key + 2]))];
};

function nodePostgres(port) {
  const pool = new (require('pg').Pool)({ port });
  return withSql(async (text, value) => (await pool.query(text, [value])).rows);
}

function postgresJs(port, options) {
  const sql = require('postgres').default({ port, ...options });
  // This is the call of a tagged template. sql.unsafe() has other defaults.
  return withSql((text, value) => sql(Object.assign(text.split('$1'), { raw: text.split('$1') }), value));
}

async function typeOrm(port) {
  const { DataSource, EntitySchema, In } = require('typeorm');
  const id = { type: 'int', primary: true };
  const entities = [
    new EntitySchema({ name: 'branches', columns: { id, name: { type: 'text' } } }),
    new EntitySchema({
      name: 'accounts',
      columns: { id, email: { type: 'text' }, balance: { type: 'int' } },
      relations: { branch: { type: 'many-to-one', target: 'branches', joinColumn: { name: 'branch_id' } } },
    }),
  ];
  const accounts = (await new DataSource({ type: 'postgres', port, entities }).initialize()).getRepository('accounts');
  return async (kind, key, email) => {
    const first = await accounts.findOneOrFail({ where: { id: key }, relations: { branch: true } });
    if (kind === 'write') await accounts.save({ id: key, balance: first.balance + 1 });
    return [first, await accounts.findOneByOrFail({ email }), ...(await accounts.findBy({ id: In([key, key + 1, key + 2]) }))];
  };
}

const STACKS = {
  'node-postgres': nodePostgres,
  'postgres.js': postgresJs,
  'postgres.js, prepare: false': (port) => postgresJs(port, { prepare: false }),
  TypeORM: typeOrm,
};

async function main() {
  const pools = {};
  for await (const line of readline.createInterface({ input: process.stdin })) {
    const [port, kind, key, email] = line.split(' ');
    pools[port] ??= await STACKS[process.argv[2]](Number(port));
    console.log(`${(await pools[port](kind, Number(key), email)).length}`);
  }
}

main();
