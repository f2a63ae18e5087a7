// What operators do with the dashboard: find a problem, understand it, and act.
const { DESKTOP, LIMIT, NODE, PAGES, PHONE, SCREENS, URL, ask, check, checkAccessibility, checkWidth, confirm, logIn, open, operatorLogsIn, pattern, poll, press, see, shoot } = require('./steps');

async function readOnlyUserSeesNoActions(page) {
  await page.goto(URL);
  await logIn(page, 'ann', 'wrong');
  await see(page, 'username and/or password does not match');
  await checkAccessibility(page, 'login');
  await logIn(page, 'ann', 'pencil');
  for (const name of PAGES) {
    await open(page, name);
    const actions = page.getByRole('button', { name: /detach|attach|pause|switch|weight|cancel|terminate|reload|^limit$|remove/i });
    check((await actions.count()) === 0, `${name} has actions for a read-only user`);
    if (name === 'cluster') {
      await press(page, NODE[1]);
      await see(page, pattern`follows ${NODE[0]}`);
      check((await page.getByRole('dialog').getByRole('button').count()) === 1, 'a node has actions for a read-only user');
      await press(page, 'Close');
    }
  }
  const token = await page.evaluate(() => sessionStorage.getItem('pgbalancer-token'));
  await press(page, 'Log out');
  await page.getByLabel('User name').waitFor();
  const answer = await fetch(`${URL}api/v1/status`, { headers: { Authorization: `Bearer ${token}` } });
  check(answer.status === 401, 'the token outlives the logout');
}

async function keyboardOpensAndClosesNode(page) {
  const focused = () => page.evaluate(() => document.activeElement.textContent);
  await page.keyboard.press('Tab');
  check((await focused()) === 'Skip to content', 'the first element does not skip the navigation');
  await page.keyboard.press('Enter');
  await page.keyboard.press('Tab');
  while (!pattern`^${NODE[0]}`.test(await focused())) await page.keyboard.press('Tab');
  await page.keyboard.press('Enter');
  await page.getByRole('dialog').waitFor();
  await page.keyboard.press('Escape');
  await page.getByRole('dialog').waitFor({ state: 'detached' });
}

async function slowNodeIsNotGreen(page) {
  const stateOf = (id) => page.locator('.node', { hasText: `node ${id}` }).locator('.state');
  await operatorLogsIn(page);
  await stateOf(1).and(page.locator('.good')).waitFor();
  // The tests of the detector cause this incident with a node that really is slow.
  const incident = { kind: 'node_slow', subject: '1', summary: 'node 1 answers 40 times slower than node 0', cause: '', started_at: 1, ended_at: null };
  await page.route('**/api/v1/status', async (route) => {
    await route.fulfill({ json: { ...(await (await route.fetch()).json()), incidents: [incident] } });
  });
  await poll(page);
  await stateOf(1).and(page.locator('.warn', { hasText: 'Slow' })).waitFor();
  await stateOf(2).and(page.locator('.good')).waitFor();
  await page.unrouteAll({ behavior: 'ignoreErrors' });
  await poll(page);
  await stateOf(1).and(page.locator('.good')).waitFor();
}

async function laggingStandbyIsExplained(page) {
  await open(page, 'cluster');
  await see(page, `${NODE[0]} is the primary, and all standbys keep up.`);
  await page.reload();
  await see(page, '4 sessions blocked');
  const causes = page.getByRole('region', { name: 'What holds the locks' });
  await see(causes, 'blocks 4 sessions');
  check((await causes.getByRole('button').count()) === 1, 'the first page offers to end sessions that only wait');
  await keyboardOpensAndClosesNode(page);
  await ask('pause the replay');
  await see(page, pattern`${NODE[1]} is .* behind\. Show node Replay is paused on this node\.`);
  await page.locator('.events li').first().waitFor({ timeout: LIMIT });
  await press(page, NODE[1]);
  await see(page, /Replay is paused on this node\./);
  await shoot(page, 'node');
  await checkAccessibility(page, 'node');
  await press(page, 'Close');
  await ask('resume the replay');
}

async function blockingSessionIsTerminated(page) {
  await open(page, 'sessions');
  const blocking = page.getByRole('region', { name: 'Blocked sessions' });
  await see(blocking, /blocks 4 sessions, idle in transaction/);
  await see(blocking, /waits for process \d+ \(ShareLock on transactionid/);
  await shoot(page, 'sessions');
  await blocking.getByRole('button', { name: /^Terminate/ }).first().click();
  const dialog = page.getByRole('dialog', { name: /^Terminate session \d/ });
  await see(dialog, /postgres@shop · 127\.0\.0\.1:\d+/);
  await see(dialog, 'UPDATE stock SET count = 0');
  await press(dialog, 'Terminate');
  await see(dialog, /^Session .* terminated\.$/);
  await page.locator('.blocking').waitFor({ state: 'detached' });
  await page.keyboard.press('Enter');
  await dialog.waitFor({ state: 'detached' });
  // The button that has opened the dialog is gone.
  await page.locator('main:focus').waitFor();
}

async function routeIsExplained(page) {
  await open(page, 'routing');
  await page.getByLabel('Statement').fill('SELECT * FROM stock WHERE item = 17 FOR UPDATE');
  await page.getByLabel('Database').fill('shop');
  await press(page, 'Explain');
  await see(page, `Runs on ${NODE[0]}, the primary`);
  await see(page, 'locks rows');
  await see(page.locator('.adaptive'), /^\d+ %$/);
  await shoot(page, 'routing');
  await open(page, 'routing?sql=TABLE stock');
  await see(page, 'pgbalancer cannot tell where it runs');
  await open(page, 'routing?sql=SELECT item FRO&shortened=');
  await see(page, 'Only the start of this statement is known');
}

async function configurationIsReloaded(page) {
  await ask('change the configuration');
  await open(page, 'settings');
  const pending = page.locator('.pending');
  await see(pending, 'log_connections');
  await see(pending, 'restart');
  await shoot(page, 'settings');
  await press(page, 'Reload the configuration');
  await press(page.getByRole('dialog'), 'Reload');
  await see(page, /Changed: log_connections\. These need a restart: max_pool\./);
  await press(page, 'Close');
}

async function nodeIsDetachedAndAttached(page) {
  await open(page, 'cluster');
  for (const [action, state] of [['Detach', 'Detached'], ['Attach', 'Up']]) {
    await press(page, NODE[2]);
    await press(page.getByRole('dialog'), action);
    await see(page, `${action} ${NODE[2]}?`);
    await press(page.getByRole('dialog'), action);
    await see(page, `Node ${action.toLowerCase()}ed successfully.`);
    await press(page, 'Close');
    const node = page.getByRole('article').filter({ hasText: NODE[2] });
    await see(node, state);
    if (action === 'Detach') await see(page.locator('.path'), /^detached$/);
  }
}

async function chooseDay(page) {
  const answer = page.waitForResponse((response) => response.url().endsWith('range=86400') && response.ok());
  await Promise.all([answer, press(page, '24 h')]);
}

async function failureIsSeenAndFoundLater(page) {
  await ask('kill node 2');
  // The list of events has the same words, but comes from another request than the headline and the nodes.
  await see(page.locator('.summary'), pattern`^${NODE[2]} (is down|does not answer)`);
  const figures = await page.getByRole('article').filter({ hasText: NODE[2] }).locator('.figures').innerText();
  check(!/\d/.test(figures), `a dead node has a load: ${figures}`);
  await open(page, 'history');
  const event = page.locator('.events li').filter({ hasText: `${NODE[2]} is down` }).first();
  const time = await event.locator('time').textContent({ timeout: LIMIT });
  await page.getByLabel('Time').fill(time);
  await see(page, pattern`${NODE[0]} was the primary, ${NODE[2]} was down`);
  await event.waitFor();
  await see(page, /Share of the reads/);
  await shoot(page, 'history', true);
  await chooseDay(page);
}

async function pagesAreAccessible(page) {
  for (const name of PAGES) {
    await open(page, name);
    for (const [colorScheme, size] of SCREENS) {
      await page.emulateMedia({ colorScheme });
      await page.setViewportSize(size);
      await checkAccessibility(page, `${name}, ${colorScheme}, ${size.width} pixels`);
      await checkWidth(page, name);
      if (name === 'cluster' && colorScheme === 'dark' && size === PHONE) await shoot(page, 'phone');
    }
  }
}

async function faultsAreNeverShownAsGood(page) {
  // A phone shows only the worst fault.
  await page.setViewportSize(DESKTOP);
  await open(page, 'cluster');
  await ask('promote node 1');
  await see(page, pattern`^(${NODE[0]}|${NODE[1]}) (has WAL that contradicts|runs as a primary, but|accepts writes, but)`);
  await ask('freeze the servers');
  await see(page, `${NODE[0]} does not answer.`);
  await see(page, `${NODE[1]} does not answer.`);
  await page.locator('.summary.bad').waitFor();
  await ask('resume the servers');
  // tests/hosts/safe_failover.rs checks this field with a real refusal.
  const failover_refusal = { reason: 'node 1 lacks 9 bytes', command: 'bctl nodes promote 1 --accept-loss' };
  await page.route('**/api/v1/status', async (route) => {
    await route.fulfill({ json: { ...(await (await route.fetch()).json()), failover_refusal } });
  });
  await poll(page);
  await see(page, `${NODE[1]} lacks 9 bytes`);
  await see(page, failover_refusal.command);
  await page.unrouteAll({ behavior: 'ignoreErrors' });
}

const firstStatement = (page) => page.locator('.statements tbody tr').first();

async function floodIsExplained(page) {
  await see(page.locator('.summary.warn'), /\d+ clients wait for a connection/);
  await see(page, /standbys have served \d+ % .* keeps \d+ % of the reads on the primary: .*forecast.*declare it STABLE/);
  await page.getByRole('link', { name: 'Show pools' }).click();
  const pool = page.locator('.pool').filter({ hasText: '@shop' });
  await see(pool, /\d+ waiting, longest/);
  // Used, pinned, idle and allowed.
  await pool.getByRole('row', { name: `${NODE[0]} primary 4 1 0 5` }).waitFor();
  await shoot(page, 'pools');
  await pool.getByRole('link', { name: 'Sessions' }).click();
  const waiting = page.locator('.stuck').filter({ hasText: 'forecast' });
  await waiting.getByRole('button', { name: /\d+ sessions/ }).click();
  await waiting.getByRole('button', { name: /^Terminate/ }).nth(1).waitFor();
  await open(page, 'cluster');
}

async function firstStatementIsLimited(page) {
  const gain = page.locator('.gain summary');
  await see(gain, /Saved .* round trip/);
  await gain.click();
  await see(page.locator('.gain dl'), 'login checks');
  await checkAccessibility(page, 'details of the gain');
  await gain.click();
  await see(firstStatement(page).filter({ hasText: 'forecast' }), /^\d{2,3} %$/);
  await shoot(page, 'cluster', true);
  await press(firstStatement(page), 'Limit');
  await see(page.getByRole('dialog'), 'forecast');
  await shoot(page, 'limit');
  await confirm(page, 'Apply rule');
  await page.getByRole('link', { name: 'All statements and rules' }).click();
  await see(page.getByRole('region', { name: 'Rules' }), /· 2 running · 1\d waiting/);
}

async function statementsAreExplainedAndSorted(page) {
  await open(page, 'pools');
  await see(page, /1\d queued by rules/);
  await see(page, 'No client waits for a connection');
  await open(page, 'statements');
  await page.getByRole('button', { name: /forecast/ }).click();
  await see(page, pattern`% on ${NODE[0]}`);
  await page.getByRole('img', { name: /^Typical duration/ }).waitFor();
  await chooseDay(page);
  await shoot(page, 'statements', true);
  await checkAccessibility(page, 'details of a statement');
  await press(page, 'Calls');
  await see(firstStatement(page), /^SELECT count FROM stock/i);
  await press(page, 'Remove');
  await confirm(page, 'Remove rule');
  await page.getByRole('region', { name: 'Rules' }).waitFor({ state: 'detached' });
}

async function greenNeedsAllReports(page) {
  await page.locator('.summary.good').waitFor();
  await page.getByText('If a server fails now ready').click();
  await see(page.getByRole('region', { name: 'Rehearsal' }), pattern`${NODE[0]}: ready.*(${NODE[1]}|${NODE[2]}) is promoted`);
  await page.route('**/api/v1/pools/usage', (route) => route.abort());
  await page.locator('.summary.off').waitFor();
  await page.route('**/api/v1/events?*', (route) => route.abort());
  await see(page, 'The page shows the last known state');
  await page.unrouteAll();
  await ask('change the configuration');
  await open(page, 'settings');
  await press(page, 'Reload the configuration');
  await confirm(page, 'Reload');
  await open(page, 'cluster');
  await see(page.locator('.summary.warn'), 'The setup has 1 problem');
}

async function onlyOperatorsSeeFindings(page) {
  await open(page, 'cluster');
  const problems = page.getByRole('region', { name: 'Problems' });
  await see(problems, /max_pool in the file is not in force.*restart pgbalancer/);
  for (const [user, text] of [['ann', 'Log in as an operator'], ['bob', 'Solution']]) {
    await press(page, 'Log out');
    await logIn(page, user, 'pencil');
    await see(problems, text);
  }
}

async function ruleNamesNodesAndLag(page) {
  await press(page.getByRole('row', { name: /max.*stock/ }), 'Limit');
  await page.getByLabel('Choose its nodes').check();
  await page.getByLabel(`${NODE[2]} (standby)`).check();
  await page.getByLabel('Seconds that reads may lag').fill('60');
  await page.getByLabel('Let a read fail').check();
  await checkAccessibility(page, 'rule with nodes');
  await shoot(page, 'rule');
  await confirm(page, 'Apply rule');
  await open(page, 'statements');
  await see(page.getByRole('region', { name: 'Rules' }), `on ${NODE[2]}, up to 60 s behind, never on the primary`);
  await open(page, 'cluster');
}

async function ownErrorsAreCounted(page) {
  await press(page.getByRole('row', { name: /max.*stock/ }), 'Limit');
  await page.getByLabel('Reject it').check();
  await checkAccessibility(page, 'new rule');
  await confirm(page, 'Apply rule');
  await ask('run the statement');
  await see(page, /Clients get errors: 0\.\d+ per second/);
  await open(page, 'history');
  await see(page.locator('.errors li').filter({ hasText: '57B01' }), /max.*stock/);
  await open(page, 'cluster');
}

async function pendingSwitchoverIsVisible(page) {
  await ask('open a transaction');
  await press(page, NODE[1]);
  await press(page, 'Switch over');
  await press(page.getByRole('dialog', { name: `Switch over to ${NODE[1]}?` }), 'Switch over');
  await press(page, 'Continue in the background');
  // The server reports it, so other operators see it, too.
  const pending = page.locator('.notices').getByText('planned change is pending');
  await pending.waitFor();
  await shoot(page, 'switchover');
  await ask('commit');
  await see(page.locator('.notices .good'), `Switch over to ${NODE[1]}:`);
  await pending.waitFor({ state: 'detached' });
  await press(page, 'Dismiss');
}

async function eachChangeOfThePrimaryIsOneEvent(page) {
  await open(page, 'history');
  const events = page.locator('.events li');
  await see(events.first(), `Switchover from ${NODE[0]} to ${NODE[1]}`);
  await ask('kill node 1');
  await see(events.first(), pattern`Failover from ${NODE[1]} to (${NODE[0]}|${NODE[2]})`);
  await see(events.nth(1), `Switchover from ${NODE[0]} to ${NODE[1]}`);
  for (const steps of await page.getByText('Steps').all()) await steps.click();
  await see(events.first(), `${NODE[1]} is down`);
  const planned = await events.nth(1).textContent();
  check(!/is lost|is down|in recovery/.test(planned), planned);
  await shoot(page, 'failover');
}

async function holdersOfAFullPoolAreNamedAndEnded(page) {
  const holders = page.getByRole('region', { name: 'Holders' }).locator('.note');
  for (const [incident, cause, verb] of [
    ['long statements', /2 sessions running.*FROM stock.*Limit/, 'Cancel'],
    ['leaked transactions', /2 sessions idle in transaction.*UPDATE stock/, 'Terminate'],
    ['migration', /2 sessions waiting for a lock/, 'Cancel'],
  ]) {
    await ask(incident);
    const start = Date.now();
    await holders.filter({ hasText: cause }).waitFor();
    const [headline, tile] = await page.locator('.summary, .tiles figure:last-child b').allInnerTexts();
    check(tile === '–' || headline.includes(`${tile} client`), `${tile} waiting clients below "${headline}"`);
    if (incident === 'long statements') await see(firstStatement(page).filter({ hasText: 'pg_sleep' }), /^\d{2,3} %$/);
    if (incident === 'migration') {
      const facts = ['ALTER TABLE stock', 'on relation public.stock', pattern`run SELECT pg_terminate_backend\(\d+\) on ${NODE[0]}`];
      for (const fact of facts) await see(page.locator('.blocking'), fact);
    }
    console.error(`${incident}: named after ${Date.now() - start} ms`);
    await shoot(page, 'holders');
    await press(holders, `${verb} all`);
    await confirm(page, `${verb} them`);
    await ask('serve the waiting client');
  }
  await ask('flood');
  const start = Date.now();
  await page.locator('.note, .statements tbody tr:first-child').filter({ hasText: 'generate_series' }).first().waitFor();
  console.error(`flood: named after ${Date.now() - start} ms`);
  await shoot(page, 'flood');
  await ask('end the flood');
}

async function incompleteAnswerIsMarkedAndOvercome(page) {
  await page.route('**/api/v1/history*', (route) => route.fulfill({ body: '{"interval":' }));
  await poll(page);
  await see(page.getByRole('alert'), /incomplete.*last known state/);
  await page.unrouteAll();
  await poll(page);
  await page.getByRole('alert').waitFor({ state: 'detached' });
}

async function loadingPageIsNotShownAsEmpty(page) {
  await page.route('**/api/v1/events?*', (route) => route.abort());
  await page.reload();
  await see(page.locator('section').filter({ hasText: 'Latest events' }), 'Loading');
  await page.unrouteAll();
}

async function shootOnBothScreens(page, name) {
  await page.setViewportSize(PHONE);
  await checkAccessibility(page, name);
  await shoot(page, `${name}-phone`);
  await page.setViewportSize(DESKTOP);
  await checkAccessibility(page, name);
  await shoot(page, name);
}

async function worstProblemIsNamedAndFoundLater(page) {
  await ask('pause the replay');
  await page.getByRole('heading', { level: 1, name: pattern`^${NODE[1]} is .* behind` }).waitFor();
  await see(page.locator('.events'), pattern`${NODE[1]} up to \d+ s behind the primary ongoing`);
  await see(page.locator('.path.warn'), /\d s behind/);
  await ask('refuse logins');
  await page.getByRole('heading', { level: 1, name: /logins refused.*127\.0\.0\.1/ }).waitFor();
  await shootOnBothScreens(page, 'problem');
  await page.setViewportSize(PHONE);
  const brief = await page.locator('.summary').innerText();
  check(/^.*\s+Show \w+\s+Details/.test(brief), brief);
  await page.getByRole('button', { name: /Details/ }).click();
  await press(page, 'Show node');
  await press(page, 'Close');
  await ask('end the incidents');
  await open(page, 'history');
  await see(page, /behind the primary lasted \d+ s.*Replay is paused/);
  await see(page, 'Created an index on "stock"');
  await shootOnBothScreens(page, 'incidents');
}

async function linkLogsInOnce(page) {
  // The tab is still open from an earlier start.
  await open(page, 'cluster');
  await page.evaluate((link) => {
    sessionStorage.setItem('pgbalancer-token', 'old');
    location.href = link;
  }, process.argv[3]);
  await see(page, 'SELECT item FROM stock');
  check(!page.url().includes('login'), 'the address keeps the secret');
  const second = await page.context().newPage();
  await second.goto(process.argv[3]);
  await see(second, 'the link has been used already');
  await press(second, 'Cancel');
  await second.locator('.summary').waitFor();
  await second.close();
}

async function singleServerGetsNoAdviceAboutStandbys(page) {
  await see(page, /because of an advisory lock.*pg_advisory_xact_lock/);
  await open(page, 'sessions');
  await see(page, 'keeps its connection because of an advisory lock');
  const checkWords = async () => {
    const found = (await page.locator('main').innerText()).match(/standby|attach|other node|only.node|balance.node/i);
    check(found === null, `${page.url()} says "${found}"`);
  };
  await open(page, 'statements');
  await page.getByRole('button', { name: /FROM stock/i }).click();
  await see(page, 'median');
  await checkWords();
  await open(page, 'routing?sql=TABLE stock FOR UPDATE');
  await see(page, 'there is only one server');
  await checkWords();
}

module.exports = {
  readOnlyUserSeesNoActions,
  slowNodeIsNotGreen,
  laggingStandbyIsExplained,
  blockingSessionIsTerminated,
  routeIsExplained,
  configurationIsReloaded,
  nodeIsDetachedAndAttached,
  failureIsSeenAndFoundLater,
  pagesAreAccessible,
  faultsAreNeverShownAsGood,
  floodIsExplained,
  firstStatementIsLimited,
  statementsAreExplainedAndSorted,
  greenNeedsAllReports,
  onlyOperatorsSeeFindings,
  ruleNamesNodesAndLag,
  ownErrorsAreCounted,
  pendingSwitchoverIsVisible,
  eachChangeOfThePrimaryIsOneEvent,
  holdersOfAFullPoolAreNamedAndEnded,
  incompleteAnswerIsMarkedAndOvercome,
  loadingPageIsNotShownAsEmpty,
  worstProblemIsNamedAndFoundLater,
  linkLogsInOnce,
  singleServerGetsNoAdviceAboutStandbys,
};
