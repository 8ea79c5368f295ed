//! Headless Chromium, driven by WebDriver. It reaches nothing but 127.0.0.1, also under the name [`PROXY_HOST`].
//!
//! The browser is started here and not by its driver, so that it ends with its test, however that ends.

use std::path::PathBuf;

use base64::Engine as _;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::console::{Http, LONG};
use crate::ports::free_port;
use crate::process::Process;
use crate::wait::eventually;

/// Finds the text of a table's cell that leaves its card, or whose text is squeezed into lines of under five letters.
const BROKEN_CELL: &str = "[...document.querySelectorAll('td')].find((cell) => {
    const [box, card] = [cell, cell.closest('.card') ?? document.body].map((it) => it.getBoundingClientRect());
    const isSqueezed = (text) => {
        const range = document.createRange();
        range.selectNodeContents(text);
        const lines = range.getClientRects().length;
        return lines > 2 && text.length < lines * 5;
    };
    const texts = [cell, ...cell.querySelectorAll('*')].flatMap((it) => [...it.childNodes]).filter((it) => it.nodeType === 3);
    return box.right > card.right + 1 || texts.some(isSqueezed);
})?.innerText";

/// The key Enter in [`Browser::keys`].
pub const ENTER: &str = "\u{e007}";
/// The key Tab.
pub const TAB: &str = "\u{e004}";
/// The right arrow key.
pub const RIGHT: &str = "\u{e014}";
/// The key Escape.
pub const ESCAPE: &str = "\u{e00c}";

/// A host name that the browser resolves to 127.0.0.1. Unlike that address, it is not a secure context over plain HTTP.
pub const PROXY_HOST: &str = "proxy.test";

const FLAGS: [&str; 13] = [
    "--headless=new",
    // Chromium refuses to run as root with its sandbox, and CI is root.
    "--no-sandbox",
    "--no-first-run",
    "--no-proxy-server",
    "--disable-gpu",
    "--disable-dev-shm-usage",
    "--disable-extensions",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-features=MediaRouter",
    "--host-resolver-rules=MAP proxy.test 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
    "--hide-scrollbars",
    "about:blank",
];

/// Runs before each page, and notes what no later look could see.
const WITNESS: &str = "
    window.witness = { errors: [], verdicts: [] };
    for (const kind of ['error', 'unhandledrejection', 'securitypolicyviolation']) {
        addEventListener(kind, (event) => witness.errors.push(`${kind}: ${event.error?.stack ?? event.reason ?? event.blockedURI}`));
    }
    new MutationObserver(() => {
        const verdict = document.getElementById('verdict')?.dataset.verdict;
        if (verdict && verdict !== witness.verdicts.at(-1)) witness.verdicts.push(verdict);
    }).observe(document, { subtree: true, childList: true, attributes: true });";

/// One browser. Its methods act on the current tab.
pub struct Browser {
    driver: Http,
    session: String,
    _processes: [Process; 2],
    _directory: TempDir,
}

impl Browser {
    /// Starts it, with a desktop's window, in the time zone +05:30.
    pub async fn start() -> Browser {
        let directory = tempfile::Builder::new().prefix("metasrv-browser-").tempdir().expect("a directory");
        let (path, debugger, port) = (directory.path(), free_port(), free_port());
        let own =
            [format!("--remote-debugging-port={debugger}"), format!("--user-data-dir={}", path.display())];
        let flags = own.iter().map(String::as_str).chain(FLAGS);
        let _processes = [
            Process::start("chromium", "chromium".as_ref(), flags, path),
            Process::start("chromedriver", "chromedriver".as_ref(), [format!("--port={port}")], path),
        ];
        let driver = Http::at(&format!("127.0.0.1:{port}"));
        let mut browser =
            Browser { driver, session: "/session".to_owned(), _processes, _directory: directory };
        let options = json!({ "goog:chromeOptions": { "debuggerAddress": format!("127.0.0.1:{debugger}") } });
        let session = browser.call("", json!({ "capabilities": { "alwaysMatch": options } })).await;
        browser.session = format!("/session/{}", session["sessionId"].as_str().expect("a session"));
        browser.before_each_page(WITNESS).await;
        browser.devtools("Emulation.setTimezoneOverride", json!({ "timezoneId": "Asia/Kolkata" })).await;
        browser.screen(1280, "light").await;
        browser
    }

    /// Opens a tab in a window of its own, so that it stays visible, and switches to it. Returns its handle.
    pub async fn new_tab(&self) -> Value {
        let handle = self.call("/window/new", json!({ "type": "window" })).await["handle"].take();
        self.switch_to(&handle).await;
        self.before_each_page(WITNESS).await;
        handle
    }

    /// Makes a tab the current one.
    pub async fn switch_to(&self, handle: &Value) {
        self.call("/window", json!({ "handle": handle })).await;
    }

    /// Closes the current tab. Switch to another one afterwards.
    pub async fn close_tab(&self) {
        let closed = self.driver.exchange("DELETE", &format!("{}/window", self.session), String::new()).await;
        assert_eq!(closed.0, 200, "{}", closed.1);
    }

    async fn call(&self, path: &str, body: Value) -> Value {
        let (status, mut answer) =
            self.driver.exchange("POST", &format!("{}{path}", self.session), body.to_string()).await;
        assert_eq!(status, 200, "{path} {body}: {}", answer["value"]["message"]);
        answer["value"].take()
    }

    async fn devtools(&self, command: &str, parameters: Value) -> Value {
        self.call("/goog/cdp/execute", json!({ "cmd": command, "params": parameters })).await
    }

    /// Has this script run before each page.
    pub async fn before_each_page(&self, source: &str) {
        self.devtools("Page.addScriptToEvaluateOnNewDocument", json!({ "source": source })).await;
    }

    /// A window of this width and 800 px of height, on a `light` or a `dark` system.
    pub async fn screen(&self, width: u32, scheme: &str) {
        let size = json!({ "width": width, "height": 800, "deviceScaleFactor": 1, "mobile": false });
        self.devtools("Emulation.setDeviceMetricsOverride", size).await;
        let media = json!({ "features": [{ "name": "prefers-color-scheme", "value": scheme }] });
        self.devtools("Emulation.setEmulatedMedia", media).await;
    }

    /// Goes to an address.
    pub async fn open(&self, url: &str) {
        self.call("/url", json!({ "url": url })).await;
    }

    /// Goes to another page of the same console.
    pub async fn go(&self, page: &str) {
        self.value(&format!("location.hash = {page:?}")).await;
    }

    /// The value of an expression, in which `$` finds an element. Panics if the page has had an error or broken its policy.
    pub async fn value(&self, expression: &str) -> Value {
        let script =
            format!("const $ = (css) => document.querySelector(css); return [witness.errors, {expression}]");
        let mut both = self.call("/execute/sync", json!({ "script": script, "args": [] })).await;
        assert_eq!(both[0], json!([]), "errors of the page");
        both[1].take()
    }

    /// Waits until an expression is neither null nor false, and returns it.
    pub async fn until(&self, expression: &str) -> Value {
        eventually(LONG, expression, async || match self.value(expression).await {
            Value::Null | Value::Bool(false) => Err(self.value("document.body?.innerText").await),
            value => Ok(value),
        })
        .await
    }

    /// Waits until an element shows all of these, and returns its text.
    pub async fn shows(&self, css: &str, parts: &[&str]) -> String {
        let has_all = format!(
            "[$({css:?})?.innerText].find((text) => {}.every((it) => text?.includes(it)))",
            json!(parts)
        );
        self.until(&has_all).await.as_str().unwrap_or_default().to_owned()
    }

    /// Waits for an element that is not disabled, and clicks it.
    pub async fn click(&self, css: &str) {
        let element = self.until(&format!("$({css:?} + ':not(:disabled)')")).await;
        let id = element.as_object().and_then(|it| it.values().next()?.as_str()).expect("an element");
        self.call(&format!("/element/{id}/click"), json!({})).await;
    }

    /// Presses keys, wherever the focus is.
    pub async fn keys(&self, keys: &str) {
        let strokes = keys
            .chars()
            .flat_map(|key| ["keyDown", "keyUp"].map(|kind| json!({ "type": kind, "value": key })));
        let keyboard = json!({ "type": "key", "id": "keyboard", "actions": strokes.collect::<Value>() });
        self.call("/actions", json!({ "actions": [keyboard] })).await;
    }

    /// Checks on a phone and on a desktop that nothing scrolls sideways, that no table breaks, and that a phone's buttons
    /// are 44 px high.
    /// Where `CONSOLE_SCREENSHOTS` names a directory, pictures of both go there, in light and dark.
    pub async fn check_layout(&self, name: &str) {
        for (width, button_height) in [(360, 44), (390, 44), (1280, 24)] {
            for scheme in ["dark", "light"] {
                self.screen(width, scheme).await;
                let Some(directory) = std::env::var_os("CONSOLE_SCREENSHOTS").map(PathBuf::from) else {
                    break;
                };
                // The page redraws itself after a resize.
                tokio::time::sleep(std::time::Duration::from_millis(300)).await;
                let height = self.value("Math.min(document.documentElement.scrollHeight, 2400)").await;
                let clip = json!({ "x": 0, "y": 0, "width": width, "height": height, "scale": 1 });
                let whole_page = json!({ "clip": clip, "captureBeyondViewport": true });
                let picture = self.devtools("Page.captureScreenshot", whole_page).await;
                let png =
                    base64::prelude::BASE64_STANDARD.decode(picture["data"].as_str().expect("a picture"));
                let file = directory.join(format!("{name}-{width}-{scheme}.png"));
                std::fs::write(file, png.expect("base64")).expect("the directory of screenshots is there");
            }
            assert_eq!(self.value("document.documentElement.scrollWidth").await, width, "{name} is too wide");
            assert_eq!(self.value(BROKEN_CELL).await, Value::Null, "{name} has a broken table at {width} px");
            let low = format!(
                "[...document.querySelectorAll('button')].find((it) => it.offsetHeight && it.offsetHeight < {button_height})?.outerHTML"
            );
            assert_eq!(self.value(&low).await, Value::Null, "{name} at {width} px");
        }
    }
}
