// The dashboard stays truthful and usable without answers, without a login, during slow actions, and with odd names.
const { DESKTOP, NODE, PHONE, URL, ask, check, checkAccessibility, checkWidth, open, poll, press, see, shoot } = require('./steps');

async function resultStaysWithItsAction(page) {
  const { promise: isReleased, resolve: release } = Promise.withResolvers();
  await page.route('**/nodes/1/weight', (route) => isReleased.then(() => route.continue()));
  const title = `Change the weight of ${NODE[1]}`;
  await press(page, NODE[1]);
  await press(page, 'Weight');
  await press(page, 'Set weight');
  await see(page.getByRole('dialog', { name: title }), 'cannot be stopped');
  check((await page.getByRole('button', { name: 'Cancel', exact: true }).count()) === 0, 'Cancel is offered for a running action');
  await page.keyboard.press('Escape');
  await see(page.locator('.notices'), `${title}: in progress`);

  await press(page, NODE[2]);
  await press(page, 'Detach');
  release();
  await see(page.locator('.notices .good'), title);
  const other = page.getByRole('dialog', { name: `Detach ${NODE[2]}?` });
  check((await other.getByRole('status').textContent()) === '', 'the dialog shows the result of another action');
  await press(other, 'Cancel');
  await press(page, 'Dismiss');
  await page.unrouteAll();
}

async function namesOfUsersStayTextAndFit(page) {
  await ask('use odd names');
  await open(page, `routing?sql=SELECT * FROM "node 1"&database=${'w'.repeat(63)}`);
  // The schema cache of the new database may still be loading.
  const repetition = setInterval(() => page.evaluate(() => document.querySelector('form.route')?.requestSubmit()), 1000);
  await see(page.locator('.answer'), 'reads unlogged table node 1');
  clearInterval(repetition);
  for (const name of ['statements', 'pools', 'history', 'sessions']) {
    await open(page, name);
    await see(page, /w{63}@w{63}/);
    for (const size of [PHONE, DESKTOP]) {
      await page.setViewportSize(size);
      await checkWidth(page, name);
    }
  }
  await page.getByRole('row', { name: /w{63}/ }).getByRole('button', { name: /^Terminate/ }).click();
  await page.setViewportSize(PHONE);
  await checkWidth(page, 'the dialog');
  await press(page.getByRole('dialog'), 'Cancel');
  await page.setViewportSize(DESKTOP);
  await open(page, 'cluster');
}

async function unknownAddressHasAPage(page) {
  await open(page, 'constructor');
  await see(page, 'There is no such page');
  await page.getByRole('link', { name: 'Show the cluster' }).click();
  await page.locator('.summary').waitFor();
}

async function openPagesReturnAfterALogin(page) {
  const token = await page.evaluate(() => sessionStorage.getItem('pgbalancer-token'));
  await fetch(`${URL}api/v1/auth/logout`, { method: 'POST', headers: { Authorization: `Bearer ${token}` } });
  await open(page, 'statements');
  await see(page.locator('.notices'), /Your login has ended .*by a logout/);
  await see(page, 'log in as an operator');
  await press(page, 'Log in');
  await checkAccessibility(page, 'login dialog');
  await press(page.getByRole('dialog'), 'Cancel');
  await page.getByRole('dialog').waitFor({ state: 'detached' });
  await see(page, 'Which statement loads the cluster?');
}

/** Checks that the page tells the time of the last answer, and that nothing on it is green. */
async function checkOutdated(page) {
  const notice = page.getByRole('alert').filter({ hasText: /last known state, from .*\d\d:\d\d:\d\d/ });
  await notice.waitFor();
  await page.evaluate(() => scrollTo(0, document.body.scrollHeight));
  check((await notice.boundingBox()).y >= 0, 'the time of the last answer has scrolled out of view');
  const green = await page.evaluate(() => {
    const isGreen = (color) => {
      const [red, green, blue] = color.match(/\d+/g)?.map(Number) ?? [];
      return green > red + 30 && green > blue + 30;
    };
    const colorsOf = ({ color, fill, borderLeftColor }) => [color, fill, borderLeftColor];
    return [...document.querySelectorAll('main :not(circle)')].find((one) => colorsOf(getComputedStyle(one)).some(isGreen))?.outerHTML;
  });
  check(green === undefined, `${green} is still green`);
}

async function eachPageMarksItsOutdatedReport(page) {
  const reports = { pools: 'pools/usage', sessions: 'locks', routing: 'ai-stats', settings: 'pending-changes' };
  for (const [name, report] of Object.entries(reports)) {
    const address = `**/api/v1/${report}`;
    await open(page, name);
    // The former page may have asked for the same report, and its answer does not count.
    await page.locator(`a[aria-current="page"][href="#/${name}"]`).waitFor({ state: 'attached' });
    await page.getByRole('alert').waitFor({ state: 'detached' });
    // The second request proves that the page has taken in the first answer.
    const requests = setInterval(() => poll(page), 200);
    await (await page.waitForRequest(address)).response();
    await page.waitForRequest(address);
    await page.route(address, (route) => route.abort());
    await checkOutdated(page);
    clearInterval(requests);
    await page.unrouteAll();
  }
}

async function stateIsUnknownWithoutAnswers(page) {
  await open(page, 'cluster');
  await page.locator('.node .state.good').first().waitFor();
  await page.locator('.strip .good').first().waitFor();
  await ask('stop pgbalancer');
  await poll(page);
  await see(page.locator('.summary.off'), 'The state of the cluster is unknown');
  await checkOutdated(page);
  const states = await page.locator('.node .state').allInnerTexts();
  check(states.every((state) => state === 'Unknown'), `the nodes are ${states}`);
  const claim = (await page.locator('main').innerText()).match(/keep up|up to date|running for|now ready/);
  check(claim === null, `the page still says "${claim}"`);
  await checkAccessibility(page, 'page without answers');
}

async function outageIsPictured(page) {
  await page.evaluate(() => scrollTo(0, 0));
  await shoot(page, 'unknown');
}

module.exports = {
  resultStaysWithItsAction,
  namesOfUsersStayTextAndFit,
  unknownAddressHasAPage,
  openPagesReturnAfterALogin,
  eachPageMarksItsOutdatedReport,
  stateIsUnknownWithoutAnswers,
  outageIsPictured,
};
