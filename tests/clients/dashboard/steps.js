// Steps that the tests of the dashboard share.
const fs = require('fs');
const path = require('path');
const readline = require('readline');

const { DASHBOARD_URL: URL, FULL_SIZE, SCREENSHOTS, UPDATE_SCREENSHOTS } = process.env;
const AXE = fs.readFileSync(require.resolve('axe-core/axe.min.js'), 'utf8');
const PAGES = ['cluster', 'statements', 'pools', 'sessions', 'routing', 'history', 'settings'];
const DESKTOP = { width: 1240, height: 860 };
const PHONE = { width: 360, height: 780 };
const SCREENS = [['light', DESKTOP], ['dark', PHONE], ['dark', DESKTOP], ['light', PHONE]].slice(0, FULL_SIZE > 0 ? 4 : 2);
const LIMIT = 60_000;

/** Names of the nodes, by number. */
const NODE = process.env.NODE_NAMES.split(' ');
const pattern = (...template) => new RegExp(String.raw(...template));

const replies = readline.createInterface({ input: process.stdin })[Symbol.asyncIterator]();

async function ask(change) {
  console.log(change);
  await replies.next();
}

function check(holds, text) {
  if (!holds) throw new Error(text);
}

/** Waits until the page shows a text that matches. */
const see = (page, text) => page.getByText(text).first().waitFor({ timeout: LIMIT });

const press = (page, name) => page.getByRole('button', { name, exact: true }).first().click();

/** Returns the file for a screenshot. Only the pictures that doc/dashboard.md shows are updated in the documentation. */
function picturePath(name) {
  const doc = path.join(__dirname, '../../../doc/dashboard');
  const isUpdate = UPDATE_SCREENSHOTS && fs.readFileSync(`${doc}.md`, 'utf8').includes(`(dashboard/${name}.png)`);
  return path.join(isUpdate ? doc : SCREENSHOTS, `${name}.png`);
}

async function shoot(page, name, fullPage = false) {
  // Neither focus nor pointer mark an element.
  await page.evaluate(() => document.activeElement.blur());
  await page.mouse.move(0, 0);
  await page.screenshot({ path: picturePath(name), fullPage });
}

async function open(page, name) {
  await page.goto(`${URL}#/${name}`);
  await page.locator('h1').waitFor({ timeout: LIMIT });
}

async function checkAccessibility(page, place) {
  if (await page.evaluate(() => !window.axe)) await page.evaluate(AXE);
  const { violations } = await page.evaluate(() => axe.run({ resultTypes: ['violations'] }));
  const lines = violations.map(({ id, nodes }) => `${place}: ${id}: ${nodes[0].html}`);
  check(lines.length === 0, lines.join('\n'));
}

async function logIn(page, user, password) {
  await page.getByLabel('User name').fill(user);
  await page.getByLabel('Password').fill(password);
  await press(page.locator('form', { hasText: 'User name' }), 'Log in');
}

async function confirm(page, button) {
  await press(page.getByRole('dialog'), button);
  await page.locator('.result.good').waitFor();
  await press(page, 'Close');
}

async function operatorLogsIn(page) {
  await page.goto(URL);
  await logIn(page, 'bob', 'pencil');
  await page.locator('.summary').waitFor();
}

/** Makes the page request all its reports at once, as it does when its tab is shown again. */
const poll = (page) => page.evaluate(() => document.dispatchEvent(new Event('visibilitychange')));

/** Checks that neither the page nor a part of it is wider than the screen. */
async function checkWidth(page, place) {
  const { width } = page.viewportSize();
  const fits = (width) => {
    const edges = [...document.querySelectorAll('button')].map((button) => button.getBoundingClientRect().right);
    return Math.max(document.documentElement.scrollWidth, ...edges) <= width;
  };
  // Charts follow a new size of the screen a moment later.
  const deadline = Date.now() + LIMIT;
  while (!(await page.evaluate(fits, width))) {
    check(Date.now() < deadline, `${place} is wider than a screen of ${width} pixels`);
    await page.evaluate(() => new Promise(requestAnimationFrame));
  }
}

module.exports = {
  DESKTOP,
  LIMIT,
  NODE,
  PAGES,
  PHONE,
  SCREENS,
  URL,
  ask,
  check,
  checkAccessibility,
  checkWidth,
  confirm,
  logIn,
  open,
  operatorLogsIn,
  pattern,
  picturePath,
  poll,
  press,
  see,
  shoot,
};
