// Views of cascading standbys, watchdog members and several clusters, and the dashboard over TLS.
const { DESKTOP, NODE, PHONE, URL, ask, check, checkAccessibility, checkWidth, confirm, logIn, open, picturePath, press, see, shoot } = require('./steps');

async function cascadeIsDrawn(page) {
  await ask('let node 2 follow node 1');
  const branch = page.locator('.diagram > li > ul > li', { has: page.locator('ul') });
  await see(branch.locator('> .node'), NODE[1]);
  await see(branch.locator('ul'), NODE[2]);
  await page.locator('.tree').screenshot({ path: picturePath('cascade') });
  await page.setViewportSize(PHONE);
  await checkWidth(page, 'the cascade');
  await page.setViewportSize(DESKTOP);
  await press(branch, NODE[2]);
  await see(page.getByRole('dialog'), `follows ${NODE[1]}`);
  await press(page, 'Close');
}

const watchdogOf = (page) => page.getByRole('region', { name: 'Watchdog' });

async function membersAndQuorumAreShown(page) {
  await open(page, 'cluster');
  const watchdog = watchdogOf(page);
  await see(watchdog, 'There is a quorum.');
  await see(watchdog.locator('li', { hasText: 'this server' }), /^leader$/);
  await watchdog.locator('li', { hasText: /standby.*0 sessions/ }).nth(1).waitFor();
  await checkAccessibility(page, 'members');
  await shoot(page, 'members', true);
  await ask('stop another member');
  await see(page.locator('.summary.warn'), 'A watchdog member is missing.');
  await see(watchdog, 'does not answer');
  await ask('stop another member');
  await see(page.locator('.summary'), 'The watchdog has no quorum.');
  await see(watchdog, 'There is no quorum.');
  await shoot(page, 'members-missing', true);
}

async function membersAreUnknown(page) {
  await see(watchdogOf(page), 'The quorum is unknown.');
  const states = await watchdogOf(page).locator('.state').allInnerTexts();
  check(states.join() === 'unknown,unknown,unknown', `the members are ${states}`);
}

async function loginWorksOverTls(page) {
  const { subjectName } = await (await page.goto(URL)).securityDetails();
  check(subjectName === 'localhost', `the certificate is that of ${subjectName}`);
  await logIn(page, 'bob', 'pencil');
  await page.waitForURL(/cluster=/);
  await page.locator('.summary').waitFor();
}

const clusterLink = (page, name) => page.getByRole('navigation', { name: 'Clusters' }).getByRole('link', { name });

async function actionConcernsOnlyItsCluster(page) {
  await page.locator('.node').nth(2).waitFor();
  await clusterLink(page, 'billing').click();
  await page.waitForURL(/cluster=billing/);
  await page.locator('.node').first().waitFor();
  check((await page.locator('.node').count()) === 2, 'billing shows the nodes of another cluster');
  await press(page, 'Pause new transactions');
  await see(page.getByRole('dialog'), 'Cluster billing');
  await confirm(page, 'Pause');
  await see(clusterLink(page, 'billing'), 'paused');
  await see(page.locator('.notices'), 'New transactions are paused');
  await checkAccessibility(page, 'clusters');
  await shoot(page, 'clusters');
  await clusterLink(page, 'main').click();
  await page.locator('.node').nth(2).waitFor();
  await see(clusterLink(page, 'main'), 'healthy');
  check((await page.locator('.notices').textContent()) === '', 'the pause of billing is shown for main');
}

async function clustersAreUnknown(page) {
  for (const name of ['main', 'billing']) await see(clusterLink(page, name), 'unknown');
}

module.exports = {
  cascadeIsDrawn,
  membersAndQuorumAreShown,
  membersAreUnknown,
  loginWorksOverTls,
  actionConcernsOnlyItsCluster,
  clustersAreUnknown,
};
