//! The links of the documents lead somewhere, and their instructions work.

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};

use crate::harness::recovery::source;

/// Returns the Markdown files at or below a path.
fn pages(path: PathBuf) -> Vec<PathBuf> {
    if path.is_dir() {
        return fs::read_dir(path).unwrap().flat_map(|entry| pages(entry.unwrap().path())).collect();
    }
    Vec::from_iter(path.extension().is_some_and(|extension| extension == "md").then_some(path))
}

/// Returns the text of a page without its fenced code.
fn prose(page: &Path) -> String {
    fs::read_to_string(page).unwrap().split("```").step_by(2).collect()
}

/// Returns the anchors that GitHub makes of the headings.
fn anchors(page: &Path) -> Vec<String> {
    let mut seen = HashMap::new();
    let anchor = |heading: &str| {
        let mut name = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        name.retain(|letter| letter.is_alphanumeric() || "-_".contains(letter));
        match *seen.entry(name.clone()).and_modify(|count| *count += 1).or_insert(0) {
            0 => name,
            repetition => format!("{name}-{repetition}"),
        }
    };
    prose(page).lines().filter(|line| line.starts_with('#')).map(anchor).collect()
}

fn has_target(page: &Path, link: &str) -> bool {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = if file.is_empty() { page.to_owned() } else { page.with_file_name(file) };
    target.exists() && (anchor.is_empty() || anchors(&target).iter().any(|name| name == anchor))
}

#[test]
fn links_and_anchors_of_the_documents_exist() {
    let (mut checked, mut broken) = (0, Vec::new());
    let places = ["README.md", ".github", "compat", "doc", "packaging", "src", "tests/upstream"];
    for page in places.map(source).into_iter().flat_map(pages) {
        let text = prose(&page);
        let links = text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
        for link in links.filter(|link| !link.contains("://")) {
            checked += 1;
            if !has_target(&page, link) {
                broken.push(format!("{}: {link}", page.display()));
            }
        }
    }
    assert!(checked > 100 && broken.is_empty(), "of {checked} links: {broken:#?}");
}

mod hosts {
    use std::process::{Command, Stdio};

    use super::*;
    use crate::harness::network::Site;
    use crate::harness::{process, tools};

    const HBA: &str = "host all,replication postgres all trust\nhost all all all scram-sha-256\n";

    /// Runs all `sh` blocks of a page on the host of pgbalancer, and returns their output.
    fn follow(page: &str, site: &Site) -> String {
        let cluster = &site.cluster;
        cluster.prepare("postgres", "CREATE ROLE app LOGIN PASSWORD 'change-me'");
        cluster.prepare("postgres", "CREATE DATABASE shop OWNER app");
        for node in &cluster.nodes {
            process::write(&node.data().join("pg_hba.conf"), HBA);
            cluster.on_node(node.id, "postgres", "SELECT pg_reload_conf()");
        }
        let text = fs::read_to_string(source(page)).unwrap();
        let commands: String = text.split("```").filter_map(|block| block.strip_prefix("sh\n")).collect();
        let home = process::server_dir("reader");
        let program = process::accessible_copy(Path::new(env!("CARGO_BIN_EXE_pgbalancer")), home.path());
        let mut shell = Command::new("unshare");
        shell.arg("--mount").args(site.balancer_host.launcher());
        shell.arg(source("tests/clients/reader.sh")).arg(commands).stdin(Stdio::null());
        shell.env("HOME", home.path()).env("PROGRAM", program).env("PGPASSWORD", "change-me");
        shell.env("PRIMARY", &cluster.primary().host).env("PRIMARY_DATA", cluster.primary().data());
        let ran = tools::run(&mut shell);
        assert!(ran.ok, "{}{}", ran.out, ran.err);
        ran.out + &ran.err
    }

    #[test]
    fn installation_guide_leads_to_a_failover() {
        let site = Site::start(2);
        let output = follow("doc/install.md", &site);
        let is_primary =
            |node: &usize| site.cluster.on_node(*node, "shop", "SELECT pg_is_in_recovery()") == "f";
        assert_eq!((1..3).filter(is_primary).count(), 1, "{output}");
        assert!(output.contains("as a service"), "{output}");
    }

    #[test]
    fn quick_start_leads_to_a_service() {
        let output = follow("doc/quick-start.md", &Site::start(2));
        for expected in ["node 2: standby", "NOTICE:  DB node id:", "DDL runs on the primary", "select_cnt"] {
            assert!(output.contains(expected), "{expected}: {output}");
        }
    }
}
