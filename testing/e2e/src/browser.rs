//! A page in Chromium, driven over its DevTools protocol.
//!
//! It needs `chromium` on `PATH`, or `MUSTER_CHROMIUM`. With `MUSTER_SCREENSHOTS=DIR`, tests save their pages there.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tempfile::TempDir;

const TIMEOUT: Duration = Duration::from_secs(40);

/// The names and sizes of the screens.
const SCREENS: [(&str, u32, u32); 2] = [("phone", 375, 740), ("desktop", 1280, 900)];

/// A browser with one page. Its methods block, and panic if a script of the page throws an error.
#[derive(Debug)]
pub struct Browser {
    /// The answer to the questions of the page.
    pub confirms: bool,
    /// The questions that the page has asked.
    pub questions: Vec<String>,
    process: Child,
    messages: BufReader<ChildStdout>,
    session: Value,
    _profile: TempDir,
}

impl Browser {
    /// Starts Chromium with an empty page.
    pub fn start() -> Self {
        Self::with_flags(&[])
    }

    /// Like [`Self::start`], with further flags of Chromium.
    pub fn with_flags(flags: &[&str]) -> Self {
        let profile = TempDir::new().expect("a temporary directory");
        // The protocol uses the files 3 and 4. The sandbox does not work for root.
        let mut process = Command::new("sh")
            .args(["-c", r#"exec "${MUSTER_CHROMIUM:-chromium}" "$@" 3<&0 4>&1 >/dev/null"#, "sh"])
            .args(["--headless", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage", "--hide-scrollbars"])
            .args(["--no-first-run", "--disable-background-networking", "--disable-component-update"])
            .arg("--remote-debugging-pipe")
            .args(flags)
            .arg(format!("--user-data-dir={}", profile.path().display()))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .expect("a shell");
        let messages = BufReader::new(process.stdout.take().expect("piped"));
        let mut browser =
            Self { confirms: false, questions: Vec::new(), process, messages, session: Value::Null, _profile: profile };
        let page = browser.call("Target.createTarget", json!({"url": "about:blank"}));
        let attached = browser.call("Target.attachToTarget", json!({"targetId": page["targetId"], "flatten": true}));
        browser.session = attached["sessionId"].clone();
        browser.call("Page.enable", json!({}));
        browser.call("Runtime.enable", json!({}));
        browser
    }

    /// Goes to a URL.
    pub fn open(&mut self, url: &str) {
        self.call("Page.navigate", json!({"url": url}));
    }

    /// The value of an expression of JavaScript, or of its promise.
    pub fn evaluate(&mut self, expression: &str) -> Value {
        self.call("Runtime.evaluate", json!({"expression": expression, "awaitPromise": true}))["result"]["value"].take()
    }

    /// Waits until an expression is true.
    pub fn until(&mut self, expression: &str) {
        let deadline = Instant::now() + TIMEOUT;
        while self.evaluate(&format!("!!({expression})")) != true {
            assert!(Instant::now() < deadline, "waited for {expression}: {}", self.evaluate("document.body.innerText"));
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Waits until an element of a CSS selector shows a text.
    pub fn shows(&mut self, selector: &str, text: &str) {
        self.until(&format!("[...document.querySelectorAll({selector:?})].some(e => e.innerText.includes({text:?}))"));
    }

    /// Waits for the link or the button with this text, and clicks it.
    pub fn click(&mut self, text: &str) {
        self.until(&format!(
            "[...document.querySelectorAll('a, button')].find(e => e.innerText === {text:?}).click(), true"
        ));
    }

    /// Checks that the page and its tables fit the width of a phone and of a desktop, and that both show `selector`
    /// without scrolling.
    pub fn fits(&mut self, name: &str, selector: &str) {
        for (screen, width, height) in SCREENS {
            let size = json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false});
            self.call("Emulation.setDeviceMetricsOverride", size);
            self.until(&format!("document.documentElement.scrollWidth <= {width}"));
            self.until("[...document.querySelectorAll('.scroll')].every(it => it.scrollWidth <= it.clientWidth)");
            self.until(&format!("document.querySelector({selector:?}).getBoundingClientRect().top < {height}"));
            if let Ok(dir) = std::env::var("MUSTER_SCREENSHOTS") {
                let picture = self.call("Page.captureScreenshot", json!({}));
                let png = STANDARD.decode(picture["data"].as_str().expect("a picture")).expect("base64");
                std::fs::write(format!("{dir}/{name}-{screen}.png"), png).expect("a directory for screenshots");
            }
        }
    }

    fn call(&mut self, method: &str, params: Value) -> Value {
        self.send(json!({"id": 1, "method": method, "params": params}));
        loop {
            let bytes = (&mut self.messages).split(0).next().expect("Chromium is missing, or has ended");
            let mut message: Value = serde_json::from_slice(&bytes.expect("a pipe")).expect("JSON");
            assert_ne!(message["method"], "Runtime.exceptionThrown", "{message}");
            if message["method"] == "Page.javascriptDialogOpening" {
                self.questions.push(message["params"]["message"].to_string());
                self.send(
                    json!({"id": 2, "method": "Page.handleJavaScriptDialog", "params": {"accept": self.confirms}}),
                );
            }
            if message["id"] == 1 {
                return message["result"].take();
            }
        }
    }

    fn send(&mut self, mut call: Value) {
        if !self.session.is_null() {
            call["sessionId"] = self.session.clone();
        }
        let pipe = self.process.stdin.as_mut().expect("piped");
        pipe.write_all(format!("{call}\0").as_bytes()).expect("Chromium is missing, or has ended");
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _: Result<_, _> = self.process.kill().and_then(|()| self.process.wait());
    }
}
