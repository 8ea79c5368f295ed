//! Which lines are logged: a level, or levels by module.
//!
//! The parser is the one that logging starts with. By itself it takes any word for a module, and a blank for a part of it: such a filter
//! logs nothing. So a filter is brought into one form first, and its levels are looked at.

use tracing_subscriber::EnvFilter;

use crate::text::{clean, is_blank};

/// Levels by their names in a filter.
const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];

/// A filter as it is meant, which logging takes: `warn, MetaSrv = Debug` is `warn,metasrv=debug`.
///
/// # Errors
/// What is wrong with it, with the level that is nearest.
pub fn log_filter(text: &str) -> Result<String, String> {
    let text = clean(text);
    let parts: Vec<String> = if text.contains('[') {
        // Fields of a span may have blanks.
        text.split(',').map(|part| part.trim_matches(is_blank).to_owned()).collect()
    } else {
        let joined: Vec<&str> = text.split('=').map(|side| side.trim_matches(is_blank)).collect();
        joined.join("=").split(|c: char| matches!(c, ',' | ';') || is_blank(c)).map(str::to_owned).collect()
    };
    let parts: Result<Vec<String>, String> =
        parts.iter().filter(|part| !part.is_empty()).map(|part| directive(part)).collect();
    let filter = parts?.join(",");
    if filter.is_empty() {
        return Err(no_level(""));
    }
    EnvFilter::try_new(&filter).map_err(|error| format!("{filter:?}: {error}"))?;
    Ok(filter)
}

/// The filter as it is applied: a bare `debug` or `trace` holds for the crates of metasrv and the datanode. Libraries, which log each frame of
/// HTTP/2 at these levels, stay at `info` unless a rule names them.
pub fn without_libraries(filter: &str) -> String {
    let (bare, rules): (Vec<&str>, Vec<&str>) = filter.split(',').partition(|part| LEVELS.contains(part));
    match bare.last() {
        Some(level @ (&"debug" | &"trace")) => {
            let own = format!("info,metasrv={level},datanode={level}");
            rules.iter().fold(own, |all, rule| format!("{all},{rule}"))
        }
        _ => filter.to_owned(),
    }
}

fn directive(part: &str) -> Result<String, String> {
    let (module, level) = part.rsplit_once('=').map_or((None, part), |(module, level)| (Some(module), level));
    let written = clean(level).to_lowercase();
    // YAML reads an unquoted `off` as `false`.
    let written = if written == "false" { "off".to_owned() } else { written };
    let level = LEVELS.iter().find(|level| **level == written).ok_or_else(|| no_level(&written))?;
    Ok(match module {
        None => (*level).to_owned(),
        Some(module) if module.contains('[') => format!("{module}={level}"),
        // A crate `metasrv-client` has the module `metasrv_client`.
        Some(module) => format!("{}={level}", clean(module).replace('-', "_").to_lowercase()),
    })
}

fn no_level(written: &str) -> String {
    let likeness = |level: &&&str| strsim::jaro_winkler(level, written);
    let nearest = LEVELS.iter().max_by(|a, b| likeness(a).total_cmp(&likeness(b)));
    let nearest = nearest.map_or(String::new(), |nearest| format!("; did you mean {nearest}?"));
    format!("{written:?} is not a level. The levels are {}{nearest}", LEVELS.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_that_is_taken_is_one_that_logs() {
        for (written, meant) in [
            ("info", "info"),
            ("info ", "info"),
            ("INFO\r", "info"),
            ("\"debug\"", "debug"),
            ("warn,metasrv=debug", "warn,metasrv=debug"),
            ("warn, metasrv = debug,", "warn,metasrv=debug"),
            ("warn metasrv::election=Trace", "warn,metasrv::election=trace"),
            ("info,metasrv-client=debug", "info,metasrv_client=debug"),
            ("info,metasrv[request{id=1}]=debug", "info,metasrv[request{id=1}]=debug"),
        ] {
            assert_eq!(log_filter(written).as_deref(), Ok(meant), "{written:?}");
            assert_eq!(
                EnvFilter::try_new(meant).unwrap().to_string().split(',').count(),
                meant.split(',').count()
            );
        }
        for (wrong, hint) in [
            ("inof", "did you mean info?"),
            ("warning", "did you mean warn?"),
            ("metasrv", "is not a level"),
            ("metasrv=loud", "\"loud\" is not a level"),
            ("metasrv=", "is not a level"),
            ("", "is not a level"),
            (",", "is not a level"),
            ("info # as before", "is not a level"),
        ] {
            let why = log_filter(wrong).unwrap_err();
            assert!(why.contains(hint), "{wrong}: {why}");
        }
    }
}
