// Uses the dashboard in Chromium as its users do, checks what they see, and takes the screenshots of
// doc/dashboard.md. Each line on standard output asks the test for a change of the cluster; a line on standard
// input reports that it is done.
const fs = require('fs');
const path = require('path');
const { chromium } = require('playwright-core');
const faults = require('./faults');
const setups = require('./setups');
const { DESKTOP, LIMIT, URL, check, operatorLogsIn, shoot } = require('./steps');
const tasks = require('./tasks');

const SCENARIOS = {
  start: [tasks.linkLogsInOnce, tasks.singleServerGetsNoAdviceAboutStandbys, faults.unknownAddressHasAPage, faults.openPagesReturnAfterALogin],
  problems: [operatorLogsIn, tasks.worstProblemIsNamedAndFoundLater],
  holders: [
    operatorLogsIn,
    tasks.holdersOfAFullPoolAreNamedAndEnded,
    tasks.incompleteAnswerIsMarkedAndOvercome,
    tasks.loadingPageIsNotShownAsEmpty,
    setups.cascadeIsDrawn,
    faults.eachPageMarksItsOutdatedReport,
    faults.stateIsUnknownWithoutAnswers,
    faults.outageIsPictured,
  ],
  operation: [
    tasks.readOnlyUserSeesNoActions,
    tasks.slowNodeIsNotGreen,
    tasks.laggingStandbyIsExplained,
    tasks.blockingSessionIsTerminated,
    tasks.routeIsExplained,
    tasks.configurationIsReloaded,
    tasks.nodeIsDetachedAndAttached,
    faults.resultStaysWithItsAction,
    faults.namesOfUsersStayTextAndFit,
    tasks.failureIsSeenAndFoundLater,
    tasks.pagesAreAccessible,
    tasks.faultsAreNeverShownAsGood,
  ],
  incident: [operatorLogsIn, tasks.floodIsExplained, tasks.firstStatementIsLimited, tasks.statementsAreExplainedAndSorted],
  application: [operatorLogsIn, tasks.firstStatementIsLimited],
  changes: [
    operatorLogsIn,
    tasks.greenNeedsAllReports,
    tasks.onlyOperatorsSeeFindings,
    tasks.ruleNamesNodesAndLag,
    tasks.ownErrorsAreCounted,
    tasks.pendingSwitchoverIsVisible,
    tasks.eachChangeOfThePrimaryIsOneEvent,
  ],
  members: [setups.membersAndQuorumAreShown, faults.stateIsUnknownWithoutAnswers, setups.membersAreUnknown],
  clusters: [setups.loginWorksOverTls, setups.actionConcernsOnlyItsCluster, faults.stateIsUnknownWithoutAnswers, setups.clustersAreUnknown],
};

async function main() {
  const directories = process.env.PATH.split(':');
  const program = directories.map((dir) => path.join(dir, 'chromium')).find((file) => fs.existsSync(file));
  check(program !== undefined, 'there is no chromium in PATH: run scripts/need interop');
  const browser = await chromium.launch({ executablePath: program, args: ['--no-sandbox'] });
  // The browser does not know the test's certificate authority.
  const context = await browser.newContext({ viewport: DESKTOP, colorScheme: 'light', locale: 'en-GB', timezoneId: 'UTC', ignoreHTTPSErrors: true });
  const page = await context.newPage();
  page.setDefaultTimeout(LIMIT);
  const errors = [];
  page.on('pageerror', (error) => errors.push(error.message));
  page.on('request', (request) => request.url().startsWith(URL) || errors.push(`request to ${request.url()}`));
  // Violations of the Content-Security-Policy are reported on the console, like refused logins.
  page.on('console', (message) => {
    if (message.type() === 'error' && !message.text().startsWith('Failed to load resource')) errors.push(message.text());
  });
  for (const test of SCENARIOS[process.argv[2]]) {
    const start = Date.now();
    try {
      await test(page);
    } catch (error) {
      await shoot(page, `failure-${process.argv[2]}`, true);
      throw new Error(`${test.name}: ${error.message}`);
    }
    console.error(`${test.name}: ${((Date.now() - start) / 1000).toFixed(1)} s`);
  }
  await browser.close();
  check(errors.length === 0, errors.join('\n'));
}

main().then(
  () => process.exit(0),
  (error) => {
    console.error(error.message);
    process.exit(1);
  },
);
