//! A minimal [WebDriver](https://www.w3.org/TR/webdriver2/) client for headless Chromium.

use std::fs;
use std::path::Path;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};
use synod_rigs::process::{ChildProcess, ReservedPort, command_in_path, find_in_path};
use synod_rigs::{STEP_TIMEOUT, eventually};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

pub(crate) const TAB: &str = "\u{e004}";
pub(crate) const ENTER: &str = "\u{e007}";

/// Interval between two checks of a page.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) struct Browser {
    client: reqwest::Client,
    /// The URL of the session, or of the endpoint that creates it.
    session: String,
    _driver: ChildProcess,
    _directory: TempDir,
}

impl Browser {
    pub(crate) async fn start() -> Self {
        let (port, directory) = (ReservedPort::take(), tempfile::tempdir().unwrap());
        let address = port.address();
        let mut driver = command_in_path("chromedriver");
        driver.arg(format!("--port={}", address.rsplit_once(':').unwrap().1));
        driver.env("TMPDIR", directory.path());
        let driver = ChildProcess::start("chromedriver", driver, directory.path());
        let client = reqwest::Client::builder()
            .no_proxy()
            .timeout(4 * STEP_TIMEOUT)
            .build()
            .unwrap();
        eventually("chromedriver listens", async || {
            client.get(format!("http://{address}/status")).send().await.ok()
        })
        .await;
        let args = [
            "--headless",
            "--disable-gpu",
            "--disable-quic",
            "--disable-dev-shm-usage",
            "--disable-background-networking",
            "--disable-component-update",
            "--disable-sync",
            "--no-first-run",
            "--no-proxy-server",
            "--hide-scrollbars",
            // Chromium exits when this pipe closes, so it does not outlive a killed driver.
            "--remote-debugging-pipe",
            // The sandbox needs user namespaces and does not start as root. Only the console's pages are loaded.
            "--no-sandbox",
        ];
        let mut browser = Self {
            client,
            session: format!("http://{address}/session"),
            _driver: driver,
            _directory: directory,
        };
        let capabilities = json!({
            "goog:chromeOptions": { "binary": find_in_path("chromium"), "args": args },
            "goog:loggingPrefs": { "browser": "WARNING" },
        });
        let session = browser
            .post("", json!({ "capabilities": { "alwaysMatch": capabilities } }))
            .await;
        browser.session = format!("{}/{}", browser.session, session["sessionId"].as_str().unwrap());
        browser.emulate(1280, "light").await;
        browser
    }

    pub(crate) async fn open(&self, url: &str) {
        self.post("/url", json!({ "url": url })).await;
    }

    /// Sets the window's width in CSS pixels, and the preferred color scheme.
    pub(crate) async fn emulate(&self, width: u32, scheme: &str) {
        let metrics = json!({ "width": width, "height": 800, "deviceScaleFactor": 1, "mobile": false });
        self.devtools("Emulation.setDeviceMetricsOverride", metrics).await;
        let media = json!({ "features": [{ "name": "prefers-color-scheme", "value": scheme }] });
        self.devtools("Emulation.setEmulatedMedia", media).await;
    }

    /// Returns the value of a JavaScript expression.
    pub(crate) async fn evaluate(&self, expression: &str) -> Value {
        self.post(
            "/execute/sync",
            json!({ "script": format!("return {expression}"), "args": [] }),
        )
        .await
    }

    /// Waits until a JavaScript expression is true, without reloading the page.
    pub(crate) async fn wait_for(&self, condition: &str) {
        let deadline = Instant::now() + 2 * STEP_TIMEOUT;
        while self.evaluate(condition).await != true {
            if Instant::now() > deadline {
                let text = self.evaluate("document.body.innerText").await;
                panic!("timed out waiting for `{condition}` on this page: {text}");
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    pub(crate) async fn wait_for_text(&self, text: &str) {
        self.wait_for(&format!("document.body?.innerText.includes({})", json!(text)))
            .await;
    }

    /// Presses and releases a key for each character.
    pub(crate) async fn press(&self, keys: &str) {
        let stroke = |key: char| ["keyDown", "keyUp"].map(|kind| json!({ "type": kind, "value": key }));
        let actions: Vec<_> = keys.chars().flat_map(stroke).collect();
        let keyboard = json!({ "type": "key", "id": "keyboard", "actions": actions });
        self.post("/actions", json!({ "actions": [keyboard] })).await;
    }

    /// Clicks the first element that matches a CSS selector, once there is one.
    pub(crate) async fn click(&self, selector: &str) {
        self.wait_for(&format!("document.querySelector({}) !== null", json!(selector)))
            .await;
        let found = self
            .post("/element", json!({ "using": "css selector", "value": selector }))
            .await;
        let id = found
            .as_object()
            .unwrap()
            .values()
            .next()
            .unwrap()
            .as_str()
            .unwrap();
        self.post(&format!("/element/{id}/click"), json!({})).await;
    }

    /// Returns the warnings and errors since the previous call, including failed requests and policy violations.
    pub(crate) async fn take_errors(&self) -> Vec<String> {
        let entries = self.post("/se/log", json!({ "type": "browser" })).await;
        entries
            .as_array()
            .unwrap()
            .iter()
            .map(|entry| entry["message"].to_string())
            .collect()
    }

    /// Saves the whole page as `target/tmp/console/NAME.png`, and its markup as `NAME.html`.
    pub(crate) async fn save(&self, name: &str) {
        let options = json!({ "captureBeyondViewport": true, "optimizeForSpeed": true });
        let image = self.devtools("Page.captureScreenshot", options).await;
        let image = BASE64_STANDARD.decode(image["data"].as_str().unwrap()).unwrap();
        let markup = self
            .evaluate("'<!DOCTYPE html>' + document.documentElement.outerHTML")
            .await;
        let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join("console");
        fs::create_dir_all(&directory).unwrap();
        fs::write(directory.join(format!("{name}.png")), image).unwrap();
        fs::write(directory.join(format!("{name}.html")), markup.as_str().unwrap()).unwrap();
    }

    /// Closes the browser, so that its profile can be deleted.
    pub(crate) async fn close(self) {
        self.client.delete(&self.session).send().await.unwrap();
    }

    async fn devtools(&self, method: &str, parameters: Value) -> Value {
        self.post(
            "/goog/cdp/execute",
            json!({ "cmd": method, "params": parameters }),
        )
        .await
    }

    async fn post(&self, path: &str, body: Value) -> Value {
        let request = self
            .client
            .post(format!("{}{path}", self.session))
            .body(body.to_string());
        let response = request.send().await.unwrap();
        let (status, text) = (response.status(), response.text().await.unwrap());
        assert!(status.is_success(), "{path} {body}: {text}");
        serde_json::from_str::<Value>(&text).unwrap()["value"].take()
    }
}
