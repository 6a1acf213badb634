//! A headless Chromium with one page, driven over the DevTools protocol.
//!
//! Chromium aborts its pending requests with `ERR_NETWORK_CHANGED` whenever the machine gains or
//! loses an IP address, which other tests cause. Use it only inside `with_private_network`.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, ChildStdin, ChildStdout, Stdio};

use serde_json::{Value, json};
use wal_tests::cluster::ProcessCluster;
use wal_tests::third_party::{Setup, command};

pub(crate) struct Browser {
    process: Child,
    calls: ChildStdin,
    responses: BufReader<ChildStdout>,
    call_id: u64,
    /// The session of the page, which all later calls address. Null until the page is attached.
    session: Value,
}

impl Browser {
    pub(crate) fn open(setup: &Setup, url: &str) -> Self {
        // Chromium reads calls from descriptor 3 and writes responses to descriptor 4. `timeout`
        // kills it if it hangs.
        let plumbing = "exec timeout 120 \"$@\" 3<&0 4>&1 </dev/null >/dev/null 2>&1";
        let profile = format!("--user-data-dir={}", setup.path("profile").display());
        let mut process = command(&["sh", "-c", plumbing, "sh", "chromium", "--headless"])
            .args(["--remote-debugging-pipe", &profile])
            // Containers lack the privileges for a sandbox and have little shared memory.
            .args(["--no-sandbox", "--disable-dev-shm-usage", "--disable-gpu"])
            // Tests of TLS and of host names have their own certificates, and no name server.
            .arg("--ignore-certificate-errors")
            .arg("--host-resolver-rules=MAP * 127.0.0.1")
            .args(["--no-proxy-server", "about:blank"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut browser = Self {
            calls: process.stdin.take().unwrap(),
            responses: BufReader::new(process.stdout.take().unwrap()),
            process,
            call_id: 0,
            session: Value::Null,
        };
        let page = browser.call("Target.createTarget", &json!({ "url": "about:blank" }));
        let page = page.unwrap()["targetId"].clone();
        let target = json!({ "flatten": true, "targetId": page });
        let attached = browser.call("Target.attachToTarget", &target).unwrap();
        browser.session = attached["sessionId"].clone();
        for method in ["Log.enable", "Runtime.enable"] {
            browser.call(method, &json!({})).unwrap();
        }
        let loaded = browser.call("Page.navigate", &json!({ "url": url }));
        assert_eq!(loaded.unwrap().get("errorText"), None, "{url}");
        browser
    }

    /// Evaluates an expression on the page, and awaits the result if it is a promise.
    pub(crate) fn evaluate(&mut self, expression: &str) -> Result<Value, String> {
        let parameters = json!({
            "awaitPromise": true,
            "expression": expression,
            "returnByValue": true,
        });
        let evaluated = self.call("Runtime.evaluate", &parameters)?;
        match evaluated.get("exceptionDetails") {
            Some(thrown) => Err(thrown.to_string()),
            None => Ok(evaluated["result"]["value"].clone()),
        }
    }

    /// Waits until the page shows `text`.
    #[track_caller]
    pub(crate) fn wait_text(&mut self, cluster: &mut ProcessCluster, text: &str) {
        cluster.wait(text, |_| {
            let shown = self.evaluate("document.body.innerText")?.to_string();
            shown.contains(text).then_some(()).ok_or(shown)
        });
    }

    pub(crate) fn call(&mut self, method: &str, parameters: &Value) -> Result<Value, String> {
        self.call_id += 1;
        let mut call = json!({ "id": self.call_id, "method": method, "params": parameters });
        if !self.session.is_null() {
            call["sessionId"] = self.session.clone();
        }
        let ended = |error: std::io::Error| format!("the browser has exited: {error}");
        let call = format!("{call}\0");
        self.calls.write_all(call.as_bytes()).map_err(ended)?;
        loop {
            let mut response = Vec::new();
            self.responses.read_until(0, &mut response).map_err(ended)?;
            if response.pop().is_none() {
                return Err("the browser has exited".to_owned());
            }
            let response: Value = serde_json::from_slice(&response).unwrap();
            if response["id"] == self.call_id {
                let error = response.get("error").map(Value::to_string);
                return error.map_or_else(|| Ok(response["result"].clone()), Err);
            }
            // Failed loads and uncaught exceptions appear in the output of a failing test.
            if let Some("Log.entryAdded" | "Runtime.exceptionThrown") = response["method"].as_str()
            {
                println!("browser: {}", response["params"]);
            }
        }
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        self.session = Value::Null;
        drop(self.call("Browser.close", &json!({})));
        drop(self.process.wait());
    }
}
