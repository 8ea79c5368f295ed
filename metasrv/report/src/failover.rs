//! Describes in text whether failovers proceed.

use metasrv_core::health_verdict::CauseCode;
use metasrv_proto::admin::GetFailoverResponse;

use super::text::{Timestamp, cell, format_span};

/// Returns the reason why failovers are held. For a pause, includes its end in local time and the operator
/// who set it.
pub fn hold_reason(answer: &GetFailoverResponse) -> String {
    let pause = answer
        .causes
        .iter()
        .find(|cause| cause.code == CauseCode::FailoverPaused.name() && !cause.actor.is_empty());
    pause.map_or_else(
        || answer.why.clone(),
        |pause| {
            let left = format_span(pause.until_ms.saturating_sub(metasrv_base::clock::wall_clock_ms()));
            let until = Timestamp(pause.until_ms).format_local();
            let reason =
                if answer.reason.is_empty() { String::new() } else { format!(": {:?}", answer.reason) };
            format!("paused until {until} ({left} left) by {}{reason}", pause.actor)
        },
    )
}

/// Returns a phrase that states whether failovers proceed and, if they do not, why.
pub fn describe_failovers(verdict: &str, why: &str) -> String {
    match verdict {
        "proceed" => "proceed".to_owned(),
        "reaped_only" => format!("held, except for datanodes whose process has exited: {}", cell(why)),
        "hold" => format!("held: {}", cell(why)),
        other => format!("{}: {}", cell(other), cell(why)),
    }
}
