//! The order of the parts within the areas of `src/`. The compiler guards the boundaries between the areas.

use std::path::{Path, PathBuf};

/// Each area with its parts. A part uses only parts before it; `*` stands for all that are not named.
const AREAS: [(&str, &str); 10] = [
    ("base", "types identity escape sys stored log report ffi tls http_client wire net *"),
    ("sql", "pg_parse *"),
    ("state", "shm config *"),
    ("auth", "* pgclient"),
    ("cluster", "discovery * recovery server_control watchdog"),
    ("routing", "* parser cache route trace"),
    ("admin", "* operator incident console ipc"),
    ("proxy", "pool session *"),
    ("daemon", "supervisor *"),
    ("cli", "*"),
];

/// Returns the path below `src/` and the text of each file of an area.
fn sources(area: &str) -> Vec<(String, String)> {
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let read = |file: PathBuf| {
        (file.strip_prefix(&src).unwrap().display().to_string(), std::fs::read_to_string(&file).unwrap())
    };
    files_of(&src, area).into_iter().map(read).collect()
}

#[test]
fn parts_of_an_area_use_only_those_before_them() {
    let mut wrong = Vec::new();
    for (area, parts) in AREAS {
        let position = |part: &str| parts.split(' ').position(|name| name == part);
        let rank = |part: &str| position(part).or(position("*"));
        for (file, text) in sources(area) {
            let name = file.trim_end_matches(".rs").trim_end_matches("/mod").trim_end_matches("/lib");
            let module: Vec<&str> = name.split('/').skip(1).collect();
            // All parts may use the macro `log!`.
            for path in uses(&module, &text).into_iter().filter(|path| !path.is_empty() && path != "log") {
                if path.split("::").next().and_then(rank) > rank(module.first().unwrap_or(&"*")) {
                    wrong.push(format!("{file} uses {path}"));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

/// A re-export would let an area reach another one that it may not use. The three lowest are open to all above them.
#[test]
fn no_export_crosses_a_boundary() {
    for (file, text) in sources("") {
        for (area, _) in &AREAS[3..] {
            assert!(!text.contains(&format!("pub use {area}::")), "{file} exports from {area}");
        }
    }
}

/// Kinds of sessions, which never use each other.
const KINDS: [&str; 6] = ["login", "balanced", "replicated", "walsender", "console", "abandoned"];

/// The part of LISTEN that `worker_state` contains. It shares its folder with the part that needs a session.
const WORKER_PART: &str = "listen::connections";

/// The lower layers of `session`, in their order. `Core` holds the data of some features whose other code needs `Core`. Such a
/// feature still has one folder, and the submodules with its data count as coming right before the rest of `core`.
const BELOW_CORE: [&str; 4] =
    ["prepared::statement", "core::requests", "prepared::registry", "settings::tracked"];

/// Returns the modules of `session` in their order, each with its code.
fn session_modules() -> Vec<(String, String)> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/proxy/session");
    let read = |file: &Path| code_of(&std::fs::read_to_string(file).unwrap()) + "\n";
    let root = read(&folder.join("mod.rs"));
    let names = root
        .lines()
        .filter_map(|line| line.strip_prefix("mod ")?.strip_suffix(';'))
        .filter(|name| *name != "tests");
    let modules: Vec<_> = names
        .map(|name| (name.to_owned(), files_of(&folder, name).iter().map(|file| read(file)).collect()))
        .collect();
    assert!(modules.len() > 20, "{root}");
    modules
}

#[test]
fn parts_of_a_session_use_only_those_above_them() {
    let modules = session_modules();
    let mut order: Vec<&str> = modules.iter().map(|(name, _)| name.as_str()).collect();
    order.insert(order.iter().position(|name| *name == "worker_state").unwrap(), WORKER_PART);
    let core = order.iter().position(|name| *name == "core").unwrap();
    order.splice(core..core, BELOW_CORE);
    // A lower layer is found before the module that contains it.
    let position =
        |path: &str| order.iter().position(|part| format!("{path}::").starts_with(&format!("{part}::")));

    for (file, text) in sources("proxy/session") {
        let name = file.trim_end_matches(".rs").trim_end_matches("/mod");
        let module: Vec<&str> = name.split('/').skip(1).collect();
        let Some(at) = position(&module[1..].join("::")) else { continue };
        for path in uses(&module, &text) {
            let Some(used) = path.strip_prefix("session::") else { continue };
            // The items of `proxy/session/mod.rs` come after the kinds.
            let used_at = position(used).or(position("events")).unwrap();
            assert!(used_at <= at, "{file} uses {used}");
            let is_other_kind =
                used_at != at && KINDS.contains(&order[at]) && KINDS.contains(&order[used_at]);
            assert!(!is_other_kind, "{file} uses {used}");
        }
    }
}

/// With private fields, the compiler then keeps all other modules from changing a part.
#[test]
fn each_part_of_a_session_is_implemented_in_one_module() {
    for (module, code) in session_modules() {
        let is_shared_field = |line: &&str| {
            line.trim()
                .strip_prefix("pub(crate) ")
                .and_then(|rest| rest.split(' ').next())
                .is_some_and(|word| word.ends_with(':'))
        };
        assert_eq!(code.lines().find(is_shared_field), None, "{module}");
        for header in code.lines().filter(|line| line.starts_with("impl ") && !line.contains(" for ")) {
            let name = first_name(&header["impl ".len()..]).unwrap();
            let is_own =
                ["struct", "enum", "type"].iter().any(|kind| code.contains(&format!("{kind} {name}")));
            assert!(is_own || (&*module, &*name) == ("events", "Session"), "{module}: {header}");
        }
    }
}

/// The folders of the pool. Each may use only those before it.
const POOL_PARTS: [&str; 8] =
    ["connections", "passwords", "limits", "logins", "opening", "waiting", "moves", "background"];

#[test]
fn parts_of_the_pool_use_only_those_before_them() {
    assert_parts_in_order("proxy", "pool", &POOL_PARTS, "Pool");
}

/// The modules of the supervisor, except its coordinator. Each may use only those before it.
const SUPERVISOR_PARTS: &str = "disk_job launch listen outcome pidfile config_files preflight children upgrade \
                                presence clusters work_dir announcements adaptive_state failover settings commands shutdown";

#[test]
fn parts_of_the_supervisor_use_only_those_before_them() {
    let parts: Vec<&str> = SUPERVISOR_PARTS.split_whitespace().collect();
    assert_parts_in_order("daemon", "supervisor", &parts, "coordinator");
}

/// Checks that no part of a folder uses a later part, or the `coordinator` that calls them all.
fn assert_parts_in_order(area: &str, folder: &str, parts: &[&str], coordinator: &str) {
    let mut wrong = Vec::new();
    for (at, part) in parts.iter().enumerate() {
        let files = sources(&format!("{area}/{folder}/{part}"));
        assert!(!files.is_empty(), "{part}");
        for (file, text) in files {
            let module: Vec<&str> =
                file.trim_end_matches(".rs").trim_end_matches("/mod").split('/').skip(1).collect();
            for path in uses(&module, &text) {
                let used = path.strip_prefix(&format!("{folder}::")).and_then(first_name).unwrap_or_default();
                if used == coordinator || parts[at + 1..].contains(&used.as_str()) {
                    wrong.push(format!("{file} uses {path}"));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

/// Features that macOS lacks, or `nix` does not offer there.
const LINUX: &str = "/proc/ SockFlag accept4 epoll:: eventfd getgrouplist memfd os::linux pipe2 \
                     prctl signalfd timerfd";

/// A shell command that runs on the host of a PostgreSQL server, and works without /proc.
const RUNS_ON_SERVERS: &str = "cluster/server_control/demote.rs";

#[test]
fn linux_features_are_used_only_in_sys_shm_and_net() {
    let mut wrong = Vec::new();
    for (file, text) in sources("") {
        if !["base/sys/", "state/shm/", "base/net/", RUNS_ON_SERVERS]
            .iter()
            .any(|path| file.starts_with(path))
        {
            let code = code_of(&text);
            let found = LINUX.split_whitespace().filter(|name| code.contains(name));
            wrong.extend(found.map(|name| format!("{file}: {name}")));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

/// Source files of a module, which is a file or a folder.
fn files_of(src: &Path, module: &str) -> Vec<PathBuf> {
    let mut files = Vec::new();
    let mut folders = vec![src.join(module)];
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(&folder).into_iter().flatten().flatten() {
            let path = entry.path();
            match path.extension() {
                _ if path.is_dir() => folders.push(path),
                Some(extension) if extension == "rs" => files.push(path),
                _ => {}
            }
        }
    }
    let single = src.join(format!("{module}.rs"));
    files.extend(single.exists().then_some(single));
    files
}

/// Text without comments.
fn code_of(text: &str) -> String {
    text.lines().map(|line| line.split("//").next().unwrap_or_default()).collect::<Vec<_>>().join("\n")
}

fn first_name(text: &str) -> Option<String> {
    let name: String = text.trim().chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect();
    (!name.is_empty()).then_some(name)
}

/// Returns the paths in the code of a module that begin with `crate` or `super`, from the root of the crate.
fn uses(module: &[&str], text: &str) -> Vec<String> {
    let code = code_of(text);
    // The unit tests at the end of a file are one module deeper.
    let tests_at = code.find("mod tests {").unwrap_or(code.len());
    let starts = code.match_indices("crate::").chain(code.match_indices("super::"));
    let mut found = Vec::new();
    for (at, first) in starts.filter(|(at, _)| !code[..*at].ends_with(':')) {
        let mut rest = code[at..].trim_start_matches(first);
        let levels_up = (code.len() - at - rest.len()) / first.len();
        let depth =
            if first == "crate::" { 0 } else { module.len() + usize::from(at > tests_at) - levels_up };
        read_paths(&module[..depth].join("::"), &mut rest, &mut found);
    }
    found
}

/// Takes a path from the start of `text`, and expands its braces.
fn read_paths(prefix: &str, text: &mut &str, found: &mut Vec<String>) {
    *text = text.trim_start();
    if let Some(name) = first_name(text) {
        let path = if prefix.is_empty() { name.clone() } else { format!("{prefix}::{name}") };
        *text = &text[name.len()..];
        let Some(rest) = text.strip_prefix("::") else { return found.push(path) };
        *text = rest;
        read_paths(&path, text, found);
    } else if text.starts_with('{') {
        while let Some(rest) = text.strip_prefix(['{', ',']) {
            *text = rest;
            read_paths(prefix, text, found);
            *text = text.trim_start_matches(|c| !",}".contains(c));
        }
        *text = &text[1..];
    } else if !text.starts_with('}') {
        found.push(prefix.to_owned());
    }
}

#[test]
fn uses_are_found_in_all_their_forms() {
    let text = "use crate::a::{b as c, d::{e, f::*},};\n// crate::g\nuse crate::{h::I, j};\ncrate::log!(super::super::k::l());";
    assert_eq!(uses(&["m", "n"], text), ["a::b", "a::d::e", "a::d::f", "h::I", "j", "log", "k::l"]);
}
