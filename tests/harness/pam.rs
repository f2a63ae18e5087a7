//! A PAM service that checks users with a script.

use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};

use super::process;

/// A PAM service in /etc/pam.d, removed when dropped.
pub(crate) struct Service {
    pub(crate) name: String,
    pub(crate) dir: tempfile::TempDir,
    path: PathBuf,
}

impl Service {
    /// Creates the service. Each password is the user name with the suffix `_secret`.
    /// The account check rejects `locked` and `*_expired`; the script has another suffix with no valid
    /// password.
    pub(crate) fn new() -> Service {
        super::tier::require_root();
        let (dir, script) = process::script(
            "check",
            "#!/bin/sh\ncase $PAM_TYPE in\n\
             account) case $PAM_USER in locked|*_expired) exit 1 ;; esac ;;\n\
             *) case $PAM_USER in *_nobody) exit 1 ;; esac\n\
             echo \"$PAM_USER from $PAM_RHOST\" >>\"$(dirname \"$0\")/seen\"\n\
             [ \"$(tr -d '\\0')\" = \"${PAM_USER}_secret\" ] ;;\nesac\n",
        );
        static NUMBER: AtomicU32 = AtomicU32::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let name = format!("pgbalancer_test_{}_{number}", std::process::id());
        let path = PathBuf::from("/etc/pam.d").join(&name);
        let script = script.display();
        let rules = format!(
            "auth required pam_exec.so quiet expose_authtok {script}\naccount required pam_exec.so quiet {script}\n"
        );
        std::fs::write(&path, rules).unwrap();
        Service { name, dir, path }
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}
