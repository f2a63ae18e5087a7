//! The answer to a reload.

use admin::ReloadReport;
use admin::ipc::message::Answer;

/// Limits in bytes for one message and for all messages in the answer to a reload. The answer must fit into one datagram, even if
/// JSON needs six bytes for each character.
const MAX_MESSAGE: usize = 1000;
const MAX_MESSAGES: usize = 8000;

/// Returns the report, or a refusal if a file was rejected.
pub(in crate::supervisor) fn reload_answer(report: ReloadReport, mut rejections: Vec<String>) -> Answer {
    if rejections.is_empty() {
        return Answer::Reloaded(ReloadReport { warnings: limit_messages(report.warnings), ..report });
    }
    // If one file is rejected, the others still take effect, so their warnings matter.
    rejections.extend(report.warnings.iter().map(|text| format!("warning: {text}")));
    Answer::Refused(limit_messages(rejections).join("; "))
}

/// Returns the first messages that fit into an answer, and a last one that counts the others.
fn limit_messages(mut messages: Vec<String>) -> Vec<String> {
    let mut total = 0;
    let mut kept = 0;
    for message in &mut messages {
        if message.len() > MAX_MESSAGE {
            message.replace_range(message.floor_char_boundary(MAX_MESSAGE).., "...");
        }
        total += message.len();
        if total > MAX_MESSAGES {
            break;
        }
        kept += 1;
    }
    let omitted = messages.split_off(kept).len();
    if omitted > 0 {
        messages.push(format!("{omitted} more in the log"));
    }
    messages
}
