//! Headless Chromium, driven through the DevTools protocol on a pair of pipes.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Instant;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::{Machine, PATIENCE};

/// Chromium reads commands from descriptor 3, and answers on 4. As root it has no sandbox.
const CHROMIUM: &str = "exec chromium --headless --disable-gpu --no-first-run --no-proxy-server \
    --disable-background-networking --disable-component-update --disable-sync --no-sandbox \
    --hide-scrollbars --remote-debugging-pipe --user-data-dir=\"$HOME\" 3<&0 4>&1 >/dev/null 2>&1";

/// A browser with one tab.
pub struct Browser {
    child: Child,
    answers: BufReader<ChildStdout>,
    session: Value,
    sent: u64,
    /// Uncaught exceptions, dialogs, and violations of the Content-Security-Policy.
    pub errors: Vec<String>,
}

impl Browser {
    /// Starts a browser with a profile of its own, and a window of a laptop's size.
    pub fn start(machine: &Machine) -> Self {
        let home = tempfile::tempdir_in(machine.path("")).unwrap().keep();
        let mut command = Command::new("sh");
        command.args(["-c", CHROMIUM]).env("HOME", home);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let answers = BufReader::new(child.stdout.take().unwrap());
        let mut browser =
            Self { child, answers, session: Value::Null, sent: 0, errors: Vec::new() };

        let target = browser.call("Target.createTarget", json!({"url": "about:blank"}));
        let attach = json!({"targetId": target["targetId"], "flatten": true});
        browser.session = browser.call("Target.attachToTarget", attach)["sessionId"].clone();

        for domain in ["Runtime", "Log", "Page"] {
            browser.call(&format!("{domain}.enable"), json!({}));
        }
        browser.call("Emulation.setFocusEmulationEnabled", json!({"enabled": true}));
        browser.resize(1280, 800);
        browser
    }

    /// Calls a method of the protocol. The result is null if the call failed.
    pub fn call(&mut self, method: &str, params: Value) -> Value {
        self.sent += 1;
        let mut request = json!({"id": self.sent, "method": method, "params": params});
        if !self.session.is_null() {
            request["sessionId"] = self.session.clone();
        }
        self.child.stdin.as_mut().unwrap().write_all(format!("{request}\0").as_bytes()).unwrap();

        loop {
            let mut message = Vec::new();
            self.answers.read_until(0, &mut message).unwrap();
            assert_eq!(message.pop(), Some(0), "Chromium has ended");
            let mut message: Value = serde_json::from_slice(&message).unwrap();

            match message["method"].as_str() {
                None if message["id"] == self.sent => return message["result"].take(),
                Some("Log.entryAdded") if message["params"]["entry"]["source"] != "security" => {}
                Some(
                    "Log.entryAdded" | "Runtime.exceptionThrown" | "Page.javascriptDialogOpening",
                ) => self.errors.push(message["params"].to_string()),
                _ => {}
            }
        }
    }

    /// The value of a JavaScript expression in the page; null if it throws.
    pub fn eval(&mut self, expression: &str) -> Value {
        let params = json!({"expression": expression, "returnByValue": true, "awaitPromise": true});
        self.call("Runtime.evaluate", params)["result"]["value"].take()
    }

    /// Loads a URL in a new document, and waits until nothing in it is `aria-busy`.
    pub fn open(&mut self, url: &str) {
        self.eval("document.body.replaceChildren()");
        self.call("Page.navigate", json!({"url": url}));
        self.settle();
    }

    /// The page's URL.
    pub fn url(&mut self) -> String {
        self.eval("location.href").as_str().unwrap().to_owned()
    }

    /// The visible text of the elements that a CSS selector matches, a line each.
    pub fn text(&mut self, selector: &str) -> String {
        let elements = format!("[...document.querySelectorAll({})]", json!(selector));
        let text = self.eval(&format!("{elements}.map(it => it.innerText).join('\\n')"));
        text.as_str().unwrap_or_default().to_owned()
    }

    /// Waits until the text of some elements has a part, and returns that text.
    #[track_caller]
    pub fn wait_for(&mut self, selector: &str, part: &str) -> String {
        let began = Instant::now();
        loop {
            let text = self.text(selector);
            if text.contains(part) {
                return text;
            }
            assert!(began.elapsed() < PATIENCE, "no {part:?} in {selector}: {}", self.text("body"));
            std::thread::sleep(PATIENCE / 600);
        }
    }

    fn settle(&mut self) {
        let is_done = "!!document.body?.firstElementChild?.matches(':not(noscript)') \
                       && !document.querySelector('[aria-busy]')";
        crate::eventually(PATIENCE, "the page has loaded", || self.eval(is_done) == true);
    }

    /// Follows the link with this text by keyboard.
    #[track_caller]
    pub fn follow(&mut self, text: &str) {
        let link = format!("[...document.links].find(it => it.innerText == {})", json!(text));
        self.focus(&link);
        self.press("\r");
    }

    /// Replaces the text in the input with this ID, and presses Enter.
    #[track_caller]
    pub fn submit(&mut self, id: &str, text: &str) {
        self.focus(&format!("document.getElementById('{id}')"));
        self.eval("document.activeElement.value = ''");
        self.call("Input.insertText", json!({"text": text}));
        self.press("\r");
    }

    #[track_caller]
    fn focus(&mut self, element: &str) {
        let has_focus = format!("(it => (it.focus(), it == document.activeElement))({element})");
        assert!(self.eval(&has_focus) == true, "cannot focus {element}: {}", self.text("body"));
    }

    /// Presses a key for each character: `\r` is Enter, and `\x1b` Escape.
    pub fn press(&mut self, keys: &str) {
        for character in keys.chars() {
            let mut event = match character {
                '\r' => json!({"key": "Enter", "windowsVirtualKeyCode": 13, "text": "\r"}),
                '\x1b' => json!({"key": "Escape", "windowsVirtualKeyCode": 27}),
                _ => json!({"key": character, "text": character}),
            };
            for kind in ["keyDown", "keyUp"] {
                event["type"] = kind.into();
                self.call("Input.dispatchKeyEvent", event.clone());
            }
            self.settle();
        }
    }

    /// Sets the size of the window.
    pub fn resize(&mut self, width: u32, height: u32) {
        let size =
            json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false});
        self.call("Emulation.setDeviceMetricsOverride", size);
    }

    /// Sets the preferred color scheme: `light` or `dark`.
    pub fn prefer(&mut self, scheme: &str) {
        let feature = json!({"name": "prefers-color-scheme", "value": scheme});
        self.call("Emulation.setEmulatedMedia", json!({"features": [feature]}));
    }

    /// Saves the page as `NAME.png` in the directory `SCREENSHOTS`, if that variable is set.
    pub fn screenshot(&mut self, name: &str) {
        let Ok(dir) = std::env::var("SCREENSHOTS") else { return };
        let page =
            "({x: 0, y: 0, scale: 1, width: innerWidth, height: document.body.scrollHeight})";
        let area = json!({"clip": self.eval(page), "captureBeyondViewport": true});
        let image = self.call("Page.captureScreenshot", area);
        let image = STANDARD.decode(image["data"].as_str().unwrap()).unwrap();
        std::fs::write(format!("{dir}/{name}.png"), image).unwrap();
    }
}

impl Drop for Browser {
    /// Chromium ends when its pipe is closed.
    fn drop(&mut self) {
        drop(self.child.stdin.take());
        self.child.wait().ok();
    }
}
