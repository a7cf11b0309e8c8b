//! Drives Chromium through the DevTools protocol over a pipe.

use std::process::Stdio;

use serde_json::{Value, json};
use tempfile::TempDir;
use tests::{TEST_TIMEOUT, eventually};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Split},
    process::{Child, ChildStdin, ChildStdout, Command},
    sync::Mutex,
};

/// Chromium flags: run headless, and disable its background requests.
const FLAGS: &str = "--headless --disable-gpu --no-proxy-server --remote-debugging-pipe --no-first-run --disable-quic \
                     --disable-background-networking --disable-component-update --disable-sync";

pub(super) struct HeadlessBrowser {
    _process: Child,
    _profile: TempDir,
    pipe: Mutex<(ChildStdin, Split<BufReader<ChildStdout>>)>,
    tab: Option<Value>,
}

impl HeadlessBrowser {
    pub(super) async fn open(url: &str) -> Self {
        let profile = TempDir::new().unwrap();
        // Chromium's sandbox does not work as root.
        let sandbox = if rustix::process::geteuid().is_root() {
            "--no-sandbox"
        } else {
            ""
        };
        let script = format!("exec chromium {FLAGS} {sandbox} --user-data-dir=\"$0\" 3<&0 4>&1 >/dev/null 2>&1");
        let mut process = Command::new("sh")
            .args(["-c", &script])
            .arg(profile.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let pipe = (
            process.stdin.take().unwrap(),
            BufReader::new(process.stdout.take().unwrap()).split(0),
        );
        let mut browser = Self {
            _process: process,
            _profile: profile,
            pipe: pipe.into(),
            tab: None,
        };
        let mut target = browser
            .call_devtools("Target.createTarget", json!({ "url": url }))
            .await;
        target["flatten"] = true.into();
        browser.tab = Some(browser.call_devtools("Target.attachToTarget", target).await["sessionId"].take());
        browser
    }

    async fn call_devtools(&self, method: &str, params: Value) -> Value {
        let id = fastrand::u16(..);
        let mut command = json!({ "id": id, "method": method, "params": params });
        if let Some(tab) = &self.tab {
            command["sessionId"] = tab.clone();
        }
        let (to, from) = &mut *self.pipe.lock().await;
        to.write_all(format!("{command}\0").as_bytes()).await.unwrap();
        loop {
            let message = tokio::time::timeout(TEST_TIMEOUT * 2, from.next_segment())
                .await
                .unwrap();
            let mut message: Value = serde_json::from_slice(&message.unwrap().unwrap()).unwrap();
            if message["id"] == id {
                return message["result"].take();
            }
        }
    }

    pub(super) async fn wait_for_script_result(&self, script: &str, text: &str) {
        eventually(&format!("{script} gives {text}"), async || {
            let result = self
                .call_devtools("Runtime.evaluate", json!({ "expression": script }))
                .await;
            let value = result["result"]["value"].as_str().unwrap_or_default();
            anyhow::ensure!(value.contains(text), "{result}");
            Ok(())
        })
        .await;
    }

    /// Waits until the page contains `text`, without reloading.
    pub(super) async fn wait_for_text(&self, text: &str) {
        self.wait_for_script_result("document.body.innerText", text).await;
    }

    /// Clicks the first link whose `href` starts with `link`.
    pub(super) async fn click(&self, link: &str) {
        self.wait_for_script_result(
            &format!("document.querySelector('a[href^=\"{link}\"]').click(), 'done'"),
            "done",
        )
        .await;
    }
}
