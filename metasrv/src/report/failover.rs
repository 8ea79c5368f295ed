//! Whether failovers proceed, in words.

use metasrv_proto::admin::GetFailoverResponse;

use super::text::{Moment, cell, span};

/// Why failovers do not proceed. A pause is told with its end in local time, and with who ordered it.
pub fn why_held(answer: &GetFailoverResponse) -> String {
    let pause = answer.causes.iter().find(|cause| cause.code == "failover_paused" && !cause.actor.is_empty());
    pause.map_or_else(
        || answer.why.clone(),
        |pause| {
            let left = span(pause.until_ms.saturating_sub(crate::clock::wall_clock_ms()));
            format!(
                "paused until {} ({left} left) by {}: {:?}",
                Moment(pause.until_ms).local(),
                pause.actor,
                answer.reason
            )
        },
    )
}

/// Whether failovers proceed, and why not, for people.
pub fn sentence(verdict: &str, why: &str) -> String {
    match verdict {
        "proceed" => "proceed".to_owned(),
        "reaped_only" => format!("only of nodes whose process has certainly ended: {}", cell(why)),
        "hold" => format!("held: {}", cell(why)),
        other => format!("{}: {}", cell(other), cell(why)),
    }
}
