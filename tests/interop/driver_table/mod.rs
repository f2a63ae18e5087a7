//! Runs real drivers in each of their ways to send a read, and compares the results with the table in `doc/drivers.md`.
//!
//! `UPDATE_DRIVERS=1` rewrites the rows. `DRIVER=asyncpg` runs only the rows of one driver.

mod drivers;
mod lost_transactions;
mod relay;
mod site;

use std::cmp::Ordering;
use std::fs::{self, File};

use drivers::{Language, Program};
use site::{Case, Site};

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/doc/drivers.md");

/// The results of a case.
struct Observation<'a> {
    case: Case<'a>,
    messages: String,
    /// The columns after the messages.
    cells: Vec<String>,
}

fn yes_or_no(works: bool) -> &'static str {
    if works { "yes" } else { "**no**" }
}

/// Observes the columns that need only one standby.
fn observe<'a>(site: &mut Site, mut case: Case<'a>) -> Observation<'a> {
    let (pgbouncer_plans, messages) = site.observe_pgbouncer(&case);
    let plans = site.plans(&mut case);
    let reason = site.statistic(&case, "not_prepared_because");
    eprintln!(
        "{messages}; {plans} plans, {pgbouncer_plans} behind pgbouncer; not prepared because: {reason}"
    );
    let comparison = match plans.cmp(&pgbouncer_plans) {
        Ordering::Less => "fewer",
        Ordering::Equal => "same",
        Ordering::Greater => "**more**",
    };
    // The test of the rules adds the call of another session, so the calls are counted first.
    let counted = yes_or_no(site.is_counted_once(&case));
    let limited = yes_or_no(site.is_limited(&mut case));
    let cells = [yes_or_no(plans == 0), comparison, limited, counted];
    Observation { case, messages, cells: cells.map(str::to_owned).into() }
}

fn format_row(driver: &str, way: &str, outside: &Observation, inside: &Observation) -> String {
    // Both reads of a call have the same messages, except in a pipeline.
    let (first, second) = outside.messages.split_at(outside.messages.len() / 2);
    let messages = if first == second { first } else { &outside.messages };
    let mut row = format!("| {driver} | {way} | `{messages}` |");
    for (outside, inside) in outside.cells.iter().zip(&inside.cells) {
        if outside == inside {
            row += &format!(" {outside} |");
        } else {
            row += &format!(" {outside} / {inside} |");
        }
    }
    row
}

fn observe_rows(languages: &[Language]) -> Vec<String> {
    let mut site = Site::start();
    let programs: Vec<_> =
        languages.iter().map(|language| Program::start(*language, &site.target())).collect();
    let mut observed = Vec::new();
    for (language, program) in languages.iter().zip(&programs) {
        for &(driver, way) in language.ways() {
            if std::env::var("DRIVER").is_ok_and(|selected| selected != driver) {
                continue;
            }
            let observations = ["autocommit", "transaction"].map(|scope| {
                eprint!("{driver}, {way}, {scope}: ");
                let case = site.new_case(program, driver, way, scope);
                observe(&mut site, case)
            });
            observed.push((driver, way, observations));
        }
    }
    site.use_both_standbys();
    for observation in observed.iter_mut().flat_map(|(_, _, observations)| observations) {
        let is_balanced = site.is_balanced(&mut observation.case);
        observation.cells.insert(0, yes_or_no(is_balanced).to_owned());
    }
    // Lost connections come last, because they affect the choice of nodes.
    let mut rows = Vec::new();
    for (driver, way, [mut outside, mut inside]) in observed {
        for observation in [&mut outside, &mut inside] {
            let cell = match site.lose_standby(&mut observation.case) {
                Ok(()) => "yes".to_owned(),
                Err(code) => code,
            };
            observation.cells.push(cell);
        }
        rows.push(format_row(driver, way, &outside, &inside));
    }
    rows
}

fn compare_with_page(rows: &[String]) {
    // Both tests may update the page at the same time.
    let lock = File::open(PAGE).unwrap();
    lock.lock().unwrap();
    let page = fs::read_to_string(PAGE).unwrap();
    let mut lines: Vec<&str> = page.lines().collect();
    let mut differences = String::new();
    for row in rows {
        let (driver_and_way, _) = row.split_once('`').unwrap();
        match lines.iter().position(|line| line.starts_with(driver_and_way)) {
            Some(at) if lines[at] == row => {}
            Some(at) => {
                differences += &format!("- {}\n+ {row}\n", lines[at]);
                lines[at] = row;
            }
            None => {
                differences += &format!("+ {row}\n");
                let last_row = lines.iter().rposition(|line| line.starts_with('|')).unwrap();
                lines.insert(last_row + 1, row);
            }
        }
    }
    if std::env::var_os("UPDATE_DRIVERS").is_some() {
        fs::write(PAGE, lines.join("\n") + "\n").unwrap();
    } else {
        assert!(
            differences.is_empty(),
            "doc/drivers.md differs; UPDATE_DRIVERS=1 rewrites it\n{differences}"
        );
    }
}

#[test]
fn python_node_and_java_drivers_match_the_table() {
    compare_with_page(&observe_rows(&[Language::Python, Language::JavaScript, Language::Java]));
}

mod long {
    use super::{Language, compare_with_page, observe_rows};

    #[test]
    fn go_and_php_drivers_match_the_table() {
        compare_with_page(&observe_rows(&[Language::Go, Language::Php]));
    }
}
