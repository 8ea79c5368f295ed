//! Serves the static files of the page, which are embedded in the binary. All paths except `/` include a
//! content hash, so browsers may cache them indefinitely.

use std::sync::LazyLock;

use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use ring::digest::{SHA256, digest};

use super::access::header;
use super::error::Error;

macro_rules! files {
    ($($name:literal),*) => { &[$(($name, include_str!(concat!("ui/", $name)))),*] };
}

const FILES: &[(&str, &str)] = files![
    "actions.js",
    "api.js",
    "balance.js",
    "chart.js",
    "charts.css",
    "dom.js",
    "followers.js",
    "format.js",
    "history.js",
    "icon.svg",
    "keyspaces.js",
    "live.js",
    "main.js",
    "nodes.js",
    "overview.js",
    "parts.js",
    "playground.js",
    "procedures.js",
    "regions.js",
    "replicas.js",
    "search.js",
    "strip.js",
    "style.css",
    "tabs.js",
    "verdict.js"
];

const TEMPLATE: &str = include_str!("ui/index.html");

static INDEX: LazyLock<String> = LazyLock::new(|| TEMPLATE.replace("{build}", build_hash()));
static ETAG: LazyLock<String> = LazyLock::new(|| format!("\"{}\"", sha256(&INDEX)));

/// Returns the hash of all static files. A loaded page reloads itself when the server reports a different
/// hash.
pub fn build_hash() -> &'static str {
    static HASH: LazyLock<String> =
        LazyLock::new(|| sha256(&FILES.iter().map(|(_, text)| *text).chain([TEMPLATE]).collect::<String>()));
    &HASH[..16]
}

/// Returns the response for the static file at `path`.
pub fn serve(path: &str, headers: &HeaderMap) -> Result<Response, Error> {
    if path == "/" {
        let etag = ETAG.as_str();
        let about =
            [("content-type", "text/html; charset=utf-8"), ("cache-control", "no-cache"), ("etag", etag)];
        return Ok(match header(headers, "if-none-match").contains(etag) {
            true => (StatusCode::NOT_MODIFIED, about).into_response(),
            false => (about, INDEX.as_str()).into_response(),
        });
    }
    let wanted = path.strip_prefix(&format!("/ui/{}/", build_hash()));
    let Some((name, text)) = FILES.iter().find(|(name, _)| Some(*name) == wanted) else {
        return Err(Error::not_found(format!(
            "this version of the console has no file {path}. Reload the page"
        )));
    };
    let media_type = match name.rsplit('.').next() {
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/javascript; charset=utf-8",
    };
    Ok(([("content-type", media_type), ("cache-control", "max-age=31536000, immutable")], *text)
        .into_response())
}

fn sha256(text: &str) -> String {
    const_hex::encode(digest(&SHA256, text.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_files_have_at_most_130_kb_name_no_other_site_and_parse_no_markup() {
        let all: String = FILES.iter().map(|(_, text)| *text).chain([INDEX.as_str()]).collect();
        assert!(all.len() <= 130_000, "{} bytes", all.len());
        let all = all.replace("http://www.w3.org/2000/svg", "");
        for banned in ["://", "innerHTML", "insertAdjacentHTML", "createPolicy", "cookie"] {
            assert!(!all.contains(banned), "{banned}");
        }
    }

    /// Checks each text colour on each background with the WCAG contrast formula, in both the light and the
    /// dark palette.
    #[test]
    fn text_has_a_contrast_of_at_least_4_5() {
        let luminance = |name: &str, palette: usize| {
            let hex = include_str!("ui/style.css").split(&format!("--{name}: #")).nth(palette).unwrap();
            let channel =
                |at: usize| match f64::from(u8::from_str_radix(&hex[at..at + 2], 16).unwrap()) / 255.0 {
                    low @ ..=0.04045 => low / 12.92,
                    high => ((high + 0.055) / 1.055).powf(2.4),
                };
            0.2126 * channel(0) + 0.7152 * channel(2) + 0.0722 * channel(4) + 0.05
        };
        for palette in [1, 2] {
            for text in ["text", "dim", "link", "good", "warn", "bad"] {
                for ground in ["page", "card", "good-ground", "warn-ground", "bad-ground"] {
                    let ratio = luminance(text, palette) / luminance(ground, palette);
                    assert!(
                        ratio.max(1.0 / ratio) >= 4.5,
                        "{text} on {ground} in palette {palette}: {ratio}"
                    );
                }
            }
        }
    }
}
