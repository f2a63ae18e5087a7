//! Says whether promotions must wait, because another pgbalancer instance may still write to the old primary.
//!
//! With the watchdog, several instances (*members*) share the servers and elect a leader. Each member needs a *write
//! lease*, a right to write to one primary that expires unless it is renewed (`watchdog::lease`).
//!
//! If one member promoted a standby while another still confirmed commits on the old primary, those commits would be
//! lost. So the supervisor process works out a [`PromotionPermit`] from the election and the leases, and passes it to
//! the failover manager. Work that promotes waits until the permit is granted, while all other work goes on.

use crate::failover::rules::Rules;

/// Whether this instance may promote a server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PromotionPermit {
    /// No other instance can be writing to the old primary.
    #[default]
    Granted,
    /// This instance is the leader, but other members may still hold write leases for the old primary.
    Pending,
    /// This instance is not the leader.
    Follower,
    /// Another instance uses the same servers, and there is no watchdog to elect a leader. Only an operator
    /// may promote, or `failover_command` if the configuration is a file of pgpool-II.
    Contested,
}

impl PromotionPermit {
    /// True if work that promotes may start. With an unchanged `pgpool.conf` (`defers_to_site`), the site's scripts decide about
    /// promotions, as they do in pgpool-II. Another instance then causes only a warning.
    pub(in crate::failover) fn allows_promotion(self, rules: &Rules) -> bool {
        self == PromotionPermit::Granted || (self == PromotionPermit::Contested && rules.defers_to_site)
    }

    /// True if no other instance is in charge of the servers.
    pub(in crate::failover) fn is_in_charge(self) -> bool {
        matches!(self, PromotionPermit::Granted | PromotionPermit::Pending)
    }
}
