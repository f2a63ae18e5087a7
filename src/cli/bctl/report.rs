//! Commands that print reports.

use serde_json::{Value, json};

use super::api::Api;
use super::client::{self, ApiResponse, ResponseTimeout};
use super::events::format_incidents;
use super::failure::Failure;
use super::format::{Field, Unit, ValueIn, field, format_value, plain};
use super::lists::{self, List};
use super::output::{Output, print};
use super::settings::Format;
use super::table;
use admin::{AdaptiveReport, GainReport, NodeReport, Overview, RouteReport};
use base::escape::escape_control;
use base::report::Report;
use daemon::rest::body::{Mqtt, Process};

pub(super) fn status(api: &mut Api<'_>, out: Output) -> Result<(), Failure> {
    let answer = match api.get("/status") {
        Ok(ApiResponse { is_partial: true, .. }) | Err(Failure::Refused(409, _)) => {
            return clusters(api, out);
        }
        result => result?,
    };
    out.print_report(&answer, |format| {
        let overview = match format {
            Format::Table => table::of_object(&answer.value, &Overview::bctl_fields()),
            _ => format!("Server: pgbalancer\n{}", table::block(&answer.value, &Overview::bctl_fields(), 0)),
        };
        overview + &format_incidents(&answer.value)
    });
    Ok(())
}

pub(super) fn clusters(api: &mut Api<'_>, out: Output) -> Result<(), Failure> {
    let answer = api.get(lists::CLUSTERS.path)?;
    out.print_report(&answer, |format| match objects(&answer.value, lists::CLUSTERS.key).as_slice() {
        [] => "There is only one cluster: see bctl status\n".to_owned(),
        clusters => format_list(clusters, &lists::CLUSTERS, format),
    });
    Ok(())
}

/// Prints a list.
pub(super) fn list(api: &mut Api<'_>, out: Output, list: &List) -> Result<(), Failure> {
    list_from(api, out, list, list.path)
}

/// Prints the client sessions, or the one that uses a server process.
pub(super) fn sessions(api: &mut Api<'_>, out: Output, backend_pid: Option<u32>) -> Result<(), Failure> {
    let filter = backend_pid.map_or_else(String::new, |pid| format!("?backend_pid={pid}"));
    list_from(api, out, &lists::SESSIONS, &format!("{}{filter}", lists::SESSIONS.path))
}

/// Prints the blocking chains: each process is indented below the one that blocks it.
pub(super) fn locks(api: &mut Api<'_>, out: Output) -> Result<(), Failure> {
    let answer = api.get(lists::LOCKS.path)?;
    out.print_report(&answer, |format| {
        let locks = objects(&answer.value, lists::LOCKS.key);
        match format {
            Format::Table => format_list(&locks, &lists::LOCKS, format),
            _ if locks.is_empty() => "No session waits for a lock on a server\n".to_owned(),
            _ => locks.iter().map(format_lock).collect(),
        }
    });
    Ok(())
}

fn format_lock(lock: &Value) -> String {
    let text = |key| plain("", key).value_in(lock).filter(|value| value != "-").unwrap_or_default();
    let depth = lock.get("depth").and_then(Value::as_u64).and_then(|depth| usize::try_from(depth).ok());
    let indent = "  ".repeat(depth.unwrap_or(0).min(20));
    let node = match text("node_name") {
        name if name.is_empty() => text("node"),
        name => format!("{} ({name})", text("node")),
    };
    let mut line = match text("backend_pid").as_str() {
        "0" => format!("{indent}node {node}: a prepared transaction (see pg_prepared_xacts)"),
        pid => format!("{indent}node {node}, process {pid}"),
    };
    match lock.get("blocks").and_then(Value::as_u64) {
        None | Some(0) => {}
        Some(1) => line += ", blocks 1 session",
        Some(count) => line += &format!(", blocks {count} sessions"),
    }
    for (before, key, after) in [
        (", user ", "user", ""),
        (", database ", "database", ""),
        (", client ", "client", ""),
        (", session ", "session", ""),
        (", ", "state", ""),
        (" for ", "duration", " seconds"),
        (", waits for ", "lock", ""),
        (": ", "statement", ""),
    ] {
        match text(key) {
            value if value.is_empty() => {}
            value => line += &format!("{before}{value}{after}"),
        }
    }
    line + "\n"
}

fn list_from(api: &mut Api<'_>, out: Output, list: &List, path: &str) -> Result<(), Failure> {
    let answer = api.get(path)?;
    out.print_report(&answer, |format| format_list(list_in(&answer.value, list.key), list, format));
    if let Some(warning) = plain("", "warning").value_in(&answer.value) {
        out.print_hint(&warning);
    }
    if let Some(members) = plain("", "unreachable").value_in(&answer.value) {
        out.print_hint(&format!("the list lacks the members that do not answer: {members}"));
    }
    Ok(())
}

/// Prints the length of a list.
pub(super) fn count(api: &mut Api<'_>, out: Output, list: &List) -> Result<(), Failure> {
    let answer = api.get(list.path)?;
    let count = list_in(&answer.value, list.key).len();
    match out.format {
        Format::Json => out.print_json(&json!({ "count": count }).to_string()),
        _ => print(&format!("{count}\n")),
    }
    Ok(())
}

pub(super) fn node(api: &mut Api<'_>, out: Output, id: u16) -> Result<(), Failure> {
    let answer = api.get(&format!("/nodes/{id}"))?;
    out.print_report(&answer, |format| match format {
        Format::Table => table::of_object(&answer.value, &NodeReport::bctl_fields()),
        _ => format!("Node {id}:\n{}", table::block(&answer.value, &NodeReport::bctl_fields(), 2)),
    });
    Ok(())
}

/// Prints the processes with the nodes used by their sessions.
pub(super) fn processes(api: &mut Api<'_>, out: Output) -> Result<(), Failure> {
    let mut answer = api.get(lists::PROCESSES.path)?;
    if out.format != Format::Json {
        match api.get(lists::SESSIONS.path) {
            Ok(sessions) => {
                let mut own = objects(&sessions.value, lists::SESSIONS.key);
                own.retain(|session| session.get("member") == sessions.value.get("member"));
                add_nodes(&mut answer.value, &own);
            }
            // The original pgbalancer has no list of sessions.
            Err(Failure::Refused(404, _)) => {}
            Err(failure) => return Err(failure),
        }
    }
    out.print_report(&answer, |format| {
        let processes = objects(&answer.value, lists::PROCESSES.key);
        format_list(&processes, &lists::PROCESSES, format)
    });
    Ok(())
}

fn add_nodes(answer: &mut Value, sessions: &[Value]) {
    let processes = answer.get_mut(lists::PROCESSES.key).and_then(Value::as_array_mut);
    for process in processes.into_iter().flatten() {
        let own = sessions.iter().filter(|session| session.get("pid") == process.get("pid"));
        let mut nodes: Vec<u64> = own.filter_map(|session| session.get("node")?.as_u64()).collect();
        nodes.sort_unstable();
        nodes.dedup();
        if let Some(process) = process.as_object_mut() {
            process.insert("nodes".to_owned(), json!(nodes));
        }
    }
}

pub(super) fn process(api: &mut Api<'_>, out: Output, pid: u32) -> Result<(), Failure> {
    let answer = api.get(&format!("/processes/{pid}"))?;
    out.print_report(&answer, |format| {
        let pools = format_list(&objects(&answer.value, lists::POOLS.key), &lists::POOLS, format);
        match format {
            Format::Table => table::of_object(&answer.value, &Process::bctl_fields()) + &pools,
            _ => format!(
                "Process {pid}:\n{}\n{pools}",
                table::block(&answer.value, &Process::bctl_fields(), 2)
            ),
        }
    });
    Ok(())
}

pub(super) fn adaptive(api: &mut Api<'_>, out: Output) -> Result<(), Failure> {
    print_with_list(
        api,
        out,
        lists::ADAPTIVE_NODES.path,
        &AdaptiveReport::bctl_fields(),
        "",
        &[lists::ADAPTIVE_NODES, lists::ADAPTIVE_STATEMENTS, lists::BUFFERS, lists::PLACED_GROUPS],
    )
}

/// Prints the report `R` on the watchdog, which the API has at `path`.
pub(super) fn watchdog<R: Report>(api: &mut Api<'_>, out: Output, path: &str) -> Result<(), Failure> {
    print_with_list(api, out, path, &R::bctl_fields(), "Watchdog Status:\n", &[lists::MEMBERS])
}

pub(super) fn mqtt(api: &mut Api<'_>, out: Output) -> Result<(), Failure> {
    print_with_list(api, out, "/mqtt", &Mqtt::bctl_fields(), "MQTT:\n", &[lists::TOPICS])
}

/// Prints the fields of an object, followed by those of its lists that are not empty.
fn print_with_list(
    api: &mut Api<'_>,
    out: Output,
    path: &str,
    fields: &[Field],
    heading: &str,
    lists: &[List],
) -> Result<(), Failure> {
    let answer = api.get(path)?;
    out.print_report(&answer, |format| {
        let mut listed = String::new();
        for list in lists {
            let objects = objects(&answer.value, list.key);
            if !objects.is_empty() {
                listed += &format_list(&objects, list, format);
            }
        }
        match format {
            Format::Table => table::of_object(&answer.value, fields) + &listed,
            _ => format!("{heading}{}{listed}", table::block(&answer.value, fields, 0)),
        }
    });
    Ok(())
}

/// Prints all fields of the cache statistics, which depend on the type of the cache.
pub(super) fn cache(api: &mut Api<'_>, out: Output) -> Result<(), Failure> {
    let answer = api.get("/cache/stats")?;
    out.print_report(&answer, |format| {
        let members = answer.value.as_object().into_iter().flatten();
        let rows: Vec<Vec<String>> =
            members.map(|(key, value)| vec![title_case(key), format_value(value, cache_unit(key))]).collect();
        let fields = match format {
            Format::Table => table::of_rows(&["Name", "Value"], rows),
            _ => rows
                .iter()
                .fold("Query Cache:\n".to_owned(), |text, row| text + "  " + &row.join(": ") + "\n"),
        };
        match answer.value.get("enabled").and_then(Value::as_bool) {
            Some(false) => format!("{fields}{}\n", admin::AdminError::NoCache),
            _ => fields,
        }
    });
    Ok(())
}

fn cache_unit(key: &str) -> Unit {
    if key == "hit_ratio" { Unit::Share } else { Unit::Plain }
}

/// Converts `hit_ratio` to `Hit Ratio`.
fn title_case(key: &str) -> String {
    let word = |word: &str| {
        let mut chars = word.chars();
        chars.next().map(|first| first.to_ascii_uppercase()).into_iter().chain(chars).collect::<String>()
    };
    escape_control(&key.split('_').map(word).collect::<Vec<_>>().join(" "))
}

pub(super) fn gain(api: &mut Api<'_>, out: Output) -> Result<(), Failure> {
    let answer = api.get("/gain")?;
    out.print_report(&answer, |format| match serde_json::from_value::<GainReport>(answer.value.clone()) {
        Ok(report) if format == Format::Table => {
            let fields =
                [plain("Own Work", "purpose"), plain("Queries", "queries"), plain("Logins", "logins")];
            let table = table::of_objects(&objects(&answer.value, "own_work"), &fields);
            format!("{}{table}", GainReport { own_work: Vec::new(), ..report })
        }
        Ok(report) => report.to_string(),
        // A server of another version may have other fields.
        Err(_) => format!("{:#}\n", answer.value),
    });
    Ok(())
}

pub(super) fn traffic(api: &mut Api<'_>, out: Output) -> Result<(), Failure> {
    let answer = api.get(lists::TRAFFIC.path)?;
    out.print_report(&answer, |format| {
        let listed = format_list(&objects(&answer.value, lists::TRAFFIC.key), &lists::TRAFFIC, format);
        let latency = latencies(&answer.value);
        match format {
            _ if latency.is_empty() => listed,
            Format::Table => listed + &table::of_rows(&["Up To", "Statements"], latency),
            _ => latency
                .iter()
                .fold(listed + "Latency:\n", |text, row| format!("{text}  up to {}\n", row.join(": "))),
        }
    });
    Ok(())
}

/// Returns the bounds and counts of the histogram. The last bucket has no upper bound.
fn latencies(answer: &Value) -> Vec<Vec<String>> {
    let numbers = |key: &str| {
        let found = answer.get("latency").and_then(|latency| latency.get(key)).and_then(Value::as_array);
        found.map(Vec::as_slice).unwrap_or_default()
    };
    let bounds = numbers("buckets_ms").iter().map(|bound| format!("{} ms", format_value(bound, Unit::Plain)));
    let bounds = bounds.chain(std::iter::once("any time".to_owned()));
    let counts = numbers("counts").iter().map(|count| format_value(count, Unit::Plain));
    bounds.zip(counts).map(|(bound, count)| vec![bound, count]).collect()
}

/// Prints the routing decision for a statement.
pub(super) fn route(
    api: &mut Api<'_>,
    out: Output,
    sql: &str,
    user: &str,
    database: &str,
    application: &str,
    has_read_only_port: bool,
) -> Result<(), Failure> {
    let mut body = json!({ "sql": sql, "user": user, "database": database, "application": application });
    // Older servers reject this field.
    if has_read_only_port {
        body["read_only_port"] = true.into();
    }
    let answer = api.post("/route", Some(&body), ResponseTimeout::Default)?;
    out.print_report(&answer, |format| match format {
        Format::Table => table::of_object(&answer.value, &RouteReport::bctl_fields()),
        _ => table::block(&answer.value, &RouteReport::bctl_fields(), 0),
    });
    Ok(())
}

/// Prints one or all parameters of the server.
pub(super) fn parameters(api: &mut Api<'_>, out: Output, name: Option<&str>) -> Result<(), Failure> {
    let answer = match name {
        Some(name) => api.get(&format!("/config/{}", client::percent_encode(name)))?,
        None => api.get(lists::PARAMETERS.path)?,
    };
    out.print_report(&answer, |format| {
        let parameters = parameters_of(&answer);
        match format {
            Format::Table => table::of_objects(&parameters, &(lists::PARAMETERS.fields)()),
            _ => parameters.iter().map(format_parameter).collect(),
        }
    });
    Ok(())
}

/// Returns the parameters of a response that contains one or several.
pub(super) fn parameters_of(answer: &ApiResponse) -> Vec<Value> {
    match answer.value.get(lists::PARAMETERS.key) {
        Some(_) => objects(&answer.value, lists::PARAMETERS.key),
        None => vec![answer.value.clone()],
    }
}

fn format_parameter(parameter: &Value) -> String {
    let [name, value] =
        ["name", "value"].map(|key| field("", key, Unit::Plain).value_in(parameter).unwrap_or_default());
    format!("{name} = {value}\n")
}

/// Returns the objects of a list.
pub(super) fn objects(answer: &Value, key: &str) -> Vec<Value> {
    list_in(answer, key).to_vec()
}

/// As [`objects`], without a copy.
fn list_in<'a>(answer: &'a Value, key: &str) -> &'a [Value] {
    let list = key.split('.').try_fold(answer, |value, key| value.get(key));
    list.and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

/// Formats a list as a table, or as blocks with the ID of the object, or numbered from 1.
pub(super) fn format_list(objects: &[Value], list: &List, format: Format) -> String {
    let total = objects.len();
    let fields = (list.fields)();
    if format == Format::Table {
        return table::of_objects(objects, &fields) + &format!("Total {}: {total}\n", list.plural);
    }
    let mut text = format!("{}\n  Total {}: {total}\n", list.heading, title_case(list.plural));
    let id = fields.first().filter(|field| field.title == "ID" || field.key == "id");
    for (number, object) in (1..).zip(objects) {
        let number = id.and_then(|id| id.value_in(object)).unwrap_or_else(|| number.to_string());
        text += &format!("  {} {number}:\n{}\n", list.singular, table::block(object, &fields, 4));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processes_show_the_nodes_of_their_sessions() {
        let mut answer = json!({ "processes": [{ "pid": 1 }, { "pid": 2 }] });
        let sessions = [
            json!({ "pid": 1, "node": 2 }),
            json!({ "pid": 1, "node": 0 }),
            json!({ "pid": 1, "node": 2 }),
            json!({ "pid": 2, "node": null }),
        ];
        add_nodes(&mut answer, &sessions);
        assert_eq!(answer["processes"][0]["nodes"], json!([0, 2]));
        assert_eq!(answer["processes"][1]["nodes"], json!([]));
    }

    #[test]
    fn histogram_has_an_unbounded_last_bucket() {
        let answer = json!({ "latency": { "buckets_ms": [1, 10], "counts": [5, 6, 7] } });
        let rows = latencies(&answer);
        assert_eq!(rows, [["1 ms", "5"], ["10 ms", "6"], ["any time", "7"]]);
        assert!(latencies(&json!({})).is_empty());
    }

    #[test]
    fn nodes_are_headed_by_their_own_numbers() {
        let text = format_list(&[json!({ "id": 0 })], &lists::ADAPTIVE_NODES, Format::Default);
        assert!(text.contains("  Node 0:\n"), "{text}");
    }

    #[test]
    fn keys_are_converted_to_titles() {
        assert_eq!(title_case("hit_ratio"), "Hit Ratio");
        assert_eq!(title_case("enabled"), "Enabled");
    }
}
