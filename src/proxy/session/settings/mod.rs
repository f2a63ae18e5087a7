//! Session settings: makes SET work although the statements of a session run on different connections.
//!
//! A SET runs on one server connection, or pgbalancer answers it without a server. The session tracks the command, and every
//! other connection gets it before its next statement for this session:
//!
//! ```text
//! client                    primary                   standby
//! SET work_mem = '64MB'     SET work_mem = '64MB'
//! SELECT …                                            SET work_mem = '64MB' (hidden), SELECT …
//! ```
//!
//! The main type is `SessionSettings` in `tracked/`. It is a part of `ServerState`, whose savepoints restore it after a
//! rollback, so `tracked/` cannot use `Core`, which owns that state together with the session's connections and requests. The
//! other files have no state of their own, and do the work that involves connections.
//!
//! | To change | Open |
//! |---|---|
//! | which commands are remembered, and which of them a connection lacks | `tracked/guc.rs` |
//! | how these commands are sent to a connection | `tracked/delivery.rs` |
//! | ParameterStatus messages | `tracked/reported.rs`, `tracked/application_name.rs` |
//! | what a successful SET, RESET or `set_config` records | `changes.rs` |
//! | values that only the server knows, for example after a function has run | `read_back.rs` |
//! | a SET that no server gets for now | `deferred.rs` |
//! | a SET that a pooled connection already has | `repeated.rs` |
//! | RESET to the client's startup options | `follow_ups.rs`; in code, `resets.rs` |
//! | a setting whose name dynamic SQL computes | `computed_names.rs` |
//! | NULL for a custom setting that only other sessions have had | `custom_names.rs` |
//! | cached plans that have another session's settings built in | `foreign_plans.rs`, `tracked/plan_settings.rs` |

pub(super) mod tracked;

mod changes;
mod computed_names;
mod custom_names;
mod deferred;
mod follow_ups;
mod foreign_plans;
mod read_back;
mod repeated;
mod resets;

pub(super) use changes::{note_setting_changes, track_reported_settings};
pub(super) use computed_names::guess_computed_names;
pub(super) use custom_names::{
    choose_allowed_settings, define_setting, leave_other_settings, look_at_binds, note_defined_settings,
    read_lenient_names,
};
pub(super) use deferred::{answerable_setting, may_change_reported_value, track_deferred_setting};
pub(super) use follow_ups::{
    expect_follow_up, reports_startup_setting, restore_settings_in_sync_group, with_original_position,
    with_restored_settings,
};
pub(super) use foreign_plans::{discard_foreign_plans, note_plan_use, plan_use_of};
pub(super) use read_back::{
    note_bound_setting_names, note_setting_names, on_found_settings, pin_for, state_query,
};
pub(super) use repeated::{
    attach_for_query, is_repeating_settings, may_repeat_settings, on_shown_setting, report_shown_settings,
    show_repeated_settings,
};
pub(super) use resets::{note_resets, repair_resets, return_reset_options};
