//! Keeps the copy of the settings equal to those of the supervisor. Members get their answers from the copy, because
//! their leases must not depend on a supervisor that waits for its disk.

use std::rc::Rc;

use super::Channel;
use admin::ipc::message::{Answer, Request};

impl Channel {
    /// Receives each change of the supervisor.
    pub(super) async fn follow_settings(self: Rc<Self>) {
        let mut seen = 0;
        loop {
            let nodes = self.numbering.borrow().nodes.clone();
            // After a reload, it is not known whose node numbers the answer has. The next request gets the same changes.
            if let Answer::Settings(entries, revision) =
                self.ask_supervisor(&Request::WatchSettings(seen)).await
                && !self.is_renumbering()
                && nodes == self.numbering.borrow().nodes
            {
                self.settings.borrow_mut().merge_all(entries);
                seen = revision;
            } else {
                tokio::time::sleep(super::INTERVAL).await;
            }
        }
    }

    /// Passes the changes after the revision `offered` to the supervisor, which ignores those that it has.
    pub(super) async fn offer_settings(&self, offered: &mut u64) {
        // A reload may renumber the nodes during each wait, so the entries are taken one by one.
        while !self.is_renumbering() {
            let Some(entry) = self.settings.borrow().take_since(offered, 1).pop() else { break };
            self.ask_supervisor(&Request::Adopt(entry)).await;
        }
    }
}
