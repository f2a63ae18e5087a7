//! The modules in src/lib.rs are ordered by dependency: a module uses only those above it.

use std::path::{Path, PathBuf};

/// Allowed exceptions: module, module that it uses, reason.
const ALLOWED: [(&str, &str, &str); 0] = [];

#[test]
fn modules_use_only_those_above_them() {
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let order = order_of_modules(&std::fs::read_to_string(src.join("lib.rs")).unwrap());
    assert!(order.len() > 10, "{order:?}");
    let mut wrong = Vec::new();
    for (at, module) in order.iter().enumerate() {
        for file in files_of(&src, module) {
            let text = std::fs::read_to_string(&file).unwrap();
            for used in uses(&text) {
                let upwards = order.iter().position(|name| *name == used).is_some_and(|of| of > at);
                let allowed =
                    ALLOWED.iter().any(|(from, to, _)| (*from, *to) == (module.as_str(), used.as_str()));
                if upwards && !allowed {
                    wrong.push(format!("{} uses {used}", file.strip_prefix(&src).unwrap().display()));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

/// Kinds of sessions, which never use each other.
const KINDS: [&str; 5] = ["login", "routed", "replicated", "walsender", "console"];

/// Returns the modules of `session` in their order, each with its code.
fn session_modules() -> Vec<(String, String)> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/session");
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
    let position = |name: &str| modules.iter().position(|(known, _)| known == name);
    for (at, (module, code)) in modules.iter().enumerate() {
        for used in code.split("crate::session::").skip(1).map(|rest| first_name(rest).unwrap_or_default()) {
            // The items of `session/mod.rs` come after the kinds.
            assert!(position(&used).or(position("events")) <= Some(at), "{module} uses {used}");
            assert!(!(KINDS.contains(&&**module) && KINDS.contains(&&*used)), "{module} uses {used}");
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

/// Features that macOS lacks, or `nix` does not offer there.
const LINUX: &str = "/proc/ SockFlag accept4 epoll:: eventfd getgrouplist io_uring:: memfd os::linux pipe2 \
                     prctl signalfd timerfd";

/// A shell command that runs on the host of a PostgreSQL server, and works without /proc.
const RUNS_ON_SERVERS: &str = "server_control/demote.rs";

#[test]
fn linux_features_are_used_only_in_sys_shm_and_net() {
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut wrong = Vec::new();
    for module in order_of_modules(&std::fs::read_to_string(src.join("lib.rs")).unwrap()) {
        if ["sys", "shm", "net"].contains(&module.as_str()) {
            continue;
        }
        for file in files_of(&src, &module).iter().filter(|file| !file.ends_with(RUNS_ON_SERVERS)) {
            let code = code_of(&std::fs::read_to_string(file).unwrap());
            let found = LINUX.split_whitespace().filter(|name| code.contains(name));
            wrong.extend(found.map(|name| format!("{}: {name}", file.strip_prefix(&src).unwrap().display())));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

fn order_of_modules(lib: &str) -> Vec<String> {
    let name = |line: &str| line.strip_prefix("pub mod ")?.strip_suffix(';').map(str::to_owned);
    lib.lines().filter_map(name).collect()
}

/// Source files of a first-level module, which is a file or a folder.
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

/// First-level modules named as `crate::X` outside of comments, also in nested braces.
fn uses(text: &str) -> Vec<String> {
    let mut found = Vec::new();
    for rest in code_of(text).split("crate::").skip(1) {
        match rest.strip_prefix('{') {
            Some(list) => {
                let list = list.split(';').next().unwrap_or_default();
                found.extend(list.split(['{', '}', ',', ' ', '\n']).filter_map(first_name));
            }
            None => found.extend(first_name(rest)),
        }
    }
    found
}

fn first_name(text: &str) -> Option<String> {
    let name: String = text.trim().chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect();
    (!name.is_empty()).then_some(name)
}

#[test]
fn uses_are_found_in_all_their_forms() {
    let text = "use crate::wire::{frame, startup};\n// crate::route\nuse crate::{net::Stream, pool};\ncrate::log!(x);";
    assert_eq!(uses(text), ["wire", "net", "pool", "log"]);
}
