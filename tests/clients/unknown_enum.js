// Ten instances of postgres.js each bind a value of an enum, whose type they look up between Describe and Bind.

async function ask(sql) {
  const [row] = await sql`SELECT count(*) FROM moods WHERE mood = ${'calm'}`;
  await sql.end();
  return row.count;
}

// The package is an ES module, and only `require` searches NODE_PATH.
import(require.resolve('postgres')).then(async ({ default: postgres }) => {
  const counts = await Promise.all(Array.from({ length: 10 }, () => ask(postgres({ onnotice() {} }))));
  console.log(counts.join(''));
});
