//! Runs the pods of rendered Kubernetes manifests, with their arguments unchanged.
//!
//! Each pod has its own network namespace, the user of its security context, and a read-only root
//! directory with its volumes. Its `/etc/hosts` has the names that the headless Service publishes.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;
use wal_tests::network::Switched;
use wal_tests::process::{self, Process, ProcessOptions, Signal};
use wal_tests::scratch;
use wal_tests::seed::seed;

pub(super) const NAMESPACE: &str = "shop";
const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/process/helm/pod.sh");
const TIMEOUT: Duration = Duration::from_secs(60);

/// The pods of all stateful sets in a list of Kubernetes objects.
pub(super) struct Pods {
    pods: Vec<Pod>,
    objects: Vec<Value>,
    network: Switched,
    dir: scratch::Dir,
}

struct Pod {
    name: String,
    /// The `spec` of the pod's stateful set.
    set: Value,
    binary: PathBuf,
    /// Whether the next start takes `set` and `binary` from an upgrade.
    is_outdated: bool,
    process: Option<Process>,
}

impl Pod {
    fn spec(&self) -> &Value {
        &self.set["template"]["spec"]
    }

    fn container(&self) -> &Value {
        &self.spec()["containers"][0]
    }

    fn is_selected_by(&self, selector: &Value) -> bool {
        let labels = &self.set["template"]["metadata"]["labels"];
        let mut wanted = selector.as_object().unwrap().iter();
        wanted.all(|(key, value)| labels[key] == *value)
    }

    /// The container's port with this name.
    fn port(&self, name: &Value) -> &Value {
        named(&self.container()["ports"], name).unwrap()
    }
}

impl Pods {
    /// Returns `None` if the test must be skipped, because it does not run as root.
    pub(super) fn create(objects: Vec<Value>) -> Option<Self> {
        let pods = pods_of(&objects);
        Some(Self {
            network: Switched::open_if_possible(pods.len(), seed())?,
            pods,
            objects,
            dir: scratch::on_disk(),
        })
    }

    /// Has every pod run `binary` until the next upgrade.
    pub(super) fn use_binary(&mut self, binary: &Path) {
        for pod in &mut self.pods {
            binary.clone_into(&mut pod.binary);
        }
    }

    /// Replaces the objects with ones that have no more pods than the first. As in Kubernetes,
    /// running pods get the new Secrets, and keep their specification until they are stopped.
    pub(super) fn upgrade(&mut self, objects: Vec<Value>) {
        let pods = pods_of(&objects);
        self.pods.truncate(pods.len());
        self.pods.extend(pods.into_iter().skip(self.pods.len()));
        self.objects = objects;
        for pod in &mut self.pods {
            pod.is_outdated = true;
        }
        self.pods.iter().for_each(|pod| drop(self.mounts(pod)));
    }

    pub(super) fn object(&self, kind: &str, name: &str) -> &Value {
        let is_it = |it: &&Value| it["kind"] == kind && it["metadata"]["name"] == name;
        let found = self.objects.iter().find(is_it);
        found.unwrap_or_else(|| panic!("no {kind} {name}"))
    }

    /// The indexes of the pods that a label selector matches.
    pub(super) fn selected(&self, selector: &Value) -> Vec<usize> {
        let all = 0..self.pods.len();
        all.filter(|&pod| self.pods[pod].is_selected_by(selector))
            .collect()
    }

    /// The indexes of the pods behind a Service.
    pub(super) fn behind(&self, service: &str) -> Vec<usize> {
        self.selected(&self.object("Service", service)["spec"]["selector"])
    }

    pub(super) fn name(&self, pod: usize) -> &str {
        &self.pods[pod].name
    }

    /// The directory of a persistent volume claim.
    pub(super) fn claim(&self, name: &str) -> PathBuf {
        self.dir.path().join(format!("claim-{name}"))
    }

    /// The environment of a pod's process, separated by null bytes.
    pub(super) fn process_environment(&self, pod: usize) -> String {
        let id = self.pods[pod].process.as_ref().unwrap().id();
        fs::read_to_string(format!("/proc/{id}/environ")).unwrap()
    }

    /// Starts all pods that are not running.
    pub(super) fn schedule(&mut self) {
        for pod in 0..self.pods.len() {
            if self.pods[pod].process.is_none() {
                self.start(pod);
            }
        }
    }

    /// Starts all pods that are not running, and waits until they are ready.
    pub(super) fn start_all(&mut self) {
        self.schedule();
        for pod in 0..self.pods.len() {
            self.wait("readiness", |pods| pods.probe(pod, "readinessProbe"));
        }
    }

    pub(super) fn start(&mut self, index: usize) {
        if self.pods[index].is_outdated {
            self.pods[index] = pods_of(&self.objects).swap_remove(index);
        }
        let pod = &self.pods[index];
        let root = self.dir.path().join(&pod.name);
        fs::create_dir_all(root.join("etc")).unwrap();
        fs::write(root.join("etc/hosts"), self.hosts()).unwrap();
        fs::write(root.join("etc/nsswitch.conf"), "hosts: files\n").unwrap();
        let environment = self.environment(pod);
        let arguments = items(&pod.container()["args"]).map(|it| expand(text(it), &environment));
        let options = ProcessOptions {
            environment: self.script_environment(pod),
            namespace: Some(self.network.namespace(index)),
            ..ProcessOptions::default()
        };
        let arguments: Vec<String> = arguments.collect();
        let process =
            Process::start_in(Path::new(SCRIPT), &arguments, &self.log_file(pod), &options);
        self.pods[index].process = Some(process);
        self.wait("startup", |pods| pods.probe(index, "startupProbe"));
    }

    /// Runs the `preStop` hook, and returns whether it has succeeded.
    pub(super) fn pre_stop(&self, index: usize) -> bool {
        let command = &self.pods[index].container()["lifecycle"]["preStop"]["exec"]["command"];
        let words = Vec::from_iter(items(command).map(text));
        self.run_in(index, &words).is_ok()
    }

    /// Runs a `kubectl exec` command line. Returns its output, as an error if it has failed.
    pub(super) fn kubectl(&self, line: &str) -> Result<String, String> {
        let words = Vec::from_iter(line.split_whitespace().filter(|word| *word != "-it"));
        let ["kubectl", "exec", "-n", NAMESPACE, name, "--", command @ ..] = &words[..] else {
            panic!("unexpected command: {line}");
        };
        let index = self.pods.iter().position(|pod| pod.name == *name);
        self.run_in(index.unwrap(), command)
    }

    fn run_in(&self, index: usize, words: &[&str]) -> Result<String, String> {
        assert_eq!(words[0], "/wallaby");
        let mut command = Command::new("nsenter");
        command.arg(format!(
            "--net=/run/netns/{}",
            self.network.namespace(index)
        ));
        command
            .arg(SCRIPT)
            .args(&words[1..])
            .envs(self.script_environment(&self.pods[index]));
        let file = self.dir.path().join("command.log");
        fs::write(&file, "").unwrap();
        let status = Process::spawn(command, &file).wait(2 * TIMEOUT);
        let output = fs::read_to_string(file).unwrap();
        println!("{}: {}\n{output}", self.name(index), words.join(" "));
        if status.success() {
            Ok(output)
        } else {
            Err(output)
        }
    }

    /// The variables of a pod's container, and those that [`SCRIPT`] needs.
    fn script_environment(&self, pod: &Pod) -> Vec<(String, String)> {
        let root = self.dir.path().join(&pod.name);
        let mut environment = self.environment(pod);
        let security = &pod.spec()["securityContext"];
        let user = format!("{}:{}", security["runAsUser"], security["runAsGroup"]);
        environment.extend([
            ("POD_MOUNTS".to_owned(), self.mounts(pod)),
            ("POD_ROOT".to_owned(), root.display().to_string()),
            ("POD_USER".to_owned(), user),
        ]);
        environment
    }

    pub(super) fn stop(&mut self, pod: usize) {
        let mut process = self.pods[pod].process.take().unwrap();
        process.signal(Signal::TERM);
        assert!(process.wait(TIMEOUT).success());
    }

    /// Kills a pod and deletes its data volume.
    pub(super) fn destroy(&mut self, pod: usize) {
        self.pods[pod].process = None;
        fs::remove_dir_all(self.claim(&format!("data-{}", self.name(pod)))).unwrap();
    }

    /// Runs a probe like the kubelet: without credentials, and without verifying the certificate.
    pub(super) fn probe(&self, index: usize, kind: &str) -> Result<String, String> {
        let pod = &self.pods[index];
        let get = &pod.container()[kind]["httpGet"];
        let (scheme, path) = (text(&get["scheme"]), text(&get["path"]));
        let port = &pod.port(&get["port"])["containerPort"];
        let address = self.network.address(index);
        curl(&["--insecure", &format!("{scheme}://{address}:{port}{path}")])
    }

    /// Sends a request to a Service, and has it routed to one of its pods.
    pub(super) fn request(
        &self,
        (service, pod): (&str, usize),
        path: &str,
        options: &[&str],
    ) -> Result<String, String> {
        assert!(self.behind(service).contains(&pod));
        let port = &self.object("Service", service)["spec"]["ports"][0];
        let target = &self.pods[pod].port(&port["targetPort"])["containerPort"];
        let host = format!("{service}.{NAMESPACE}.svc:{}", port["port"]);
        let route = format!("{host}:{}:{target}", self.network.address(pod));
        let url = format!("{}://{host}{path}", text(&port["name"]));
        curl(&[options, &["--connect-to", &route, &url]].concat())
    }

    /// Retries `attempt` until it succeeds. Fails if a pod exits.
    #[track_caller]
    pub(super) fn wait<T>(
        &mut self,
        what: &str,
        attempt: impl Fn(&Self) -> Result<T, String>,
    ) -> T {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            match attempt(self) {
                Ok(value) => return value,
                Err(error) => assert!(Instant::now() < deadline, "waiting for {what}: {error}"),
            }
            for pod in &mut self.pods {
                let status = pod.process.as_mut().and_then(Process::ended);
                assert_eq!(status, None, "{} exited", pod.name);
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    fn hosts(&self) -> String {
        let mut hosts = String::new();
        for (index, pod) in self.pods.iter().enumerate() {
            let name = text(&pod.set["serviceName"]);
            let service = &self.object("Service", name)["spec"];
            assert_eq!(service["clusterIP"], "None");
            assert_eq!(service["publishNotReadyAddresses"], true);
            assert!(pod.is_selected_by(&service["selector"]));
            assert!(pod.is_selected_by(&pod.set["selector"]["matchLabels"]));
            let raft = named(&service["ports"], &"raft".into()).unwrap();
            assert_eq!(raft["protocol"], "UDP");
            assert_eq!(pod.port(&raft["targetPort"])["protocol"], "UDP");
            let (address, host) = (self.network.address(index), &pod.name);
            writeln!(
                hosts,
                "{address} {host}.{name}.{NAMESPACE}.svc.cluster.local"
            )
            .unwrap();
        }
        hosts
    }

    fn secret(&self, name: &Value) -> BTreeMap<String, String> {
        let data = self.object("Secret", text(name))["data"].as_object();
        let decode = |value| String::from_utf8(STANDARD.decode(text(value)).unwrap()).unwrap();
        let entries = data.unwrap().iter();
        entries
            .map(|(key, value)| (key.clone(), decode(value)))
            .collect()
    }

    fn environment(&self, pod: &Pod) -> Vec<(String, String)> {
        let sources = items(&pod.container()["envFrom"]);
        let secrets = sources.flat_map(|source| self.secret(&source["secretRef"]["name"]));
        let mut environment: Vec<_> = secrets.collect();
        for variable in items(&pod.container()["env"]) {
            let secret = &variable["valueFrom"]["secretKeyRef"];
            let value = if variable["valueFrom"]["fieldRef"]["fieldPath"] == "metadata.name" {
                pod.name.clone()
            } else if secret.is_object() {
                self.secret(&secret["name"])[text(&secret["key"])].clone()
            } else {
                expand(text(&variable["value"]), &environment)
            };
            environment.push((text(&variable["name"]).to_owned(), value));
        }
        environment
    }

    /// Creates the volumes of a pod, and returns the list for `pod.sh`.
    fn mounts(&self, pod: &Pod) -> String {
        let mut mounts = vec![format!("ro /wallaby {}", pod.binary.display())];
        // Unlike the released binary, the one under test is linked dynamically.
        let system = ["/dev", "/lib", "/lib64", "/proc"].into_iter();
        let system = system.filter(|path| Path::new(path).exists());
        mounts.extend(system.map(|path| format!("rw {path} {path}")));
        for mount in items(&pod.container()["volumeMounts"]) {
            let source = self.volume(pod, &mount["name"]);
            let mode = if mount["readOnly"] == true {
                "ro"
            } else {
                "rw"
            };
            let target = text(&mount["mountPath"]);
            mounts.push(format!("{mode} {target} {}", source.display()));
        }
        mounts.join("\n")
    }

    fn volume(&self, pod: &Pod, name: &Value) -> PathBuf {
        // Volumes belong to root, and the pod has access only through `fsGroup`.
        let group = pod.spec()["securityContext"]["fsGroup"].as_u64().unwrap();
        let share = |path: &Path, mode: u64| {
            chown(path, None, Some(group.try_into().unwrap())).unwrap();
            fs::set_permissions(path, Permissions::from_mode(mode.try_into().unwrap())).unwrap();
        };
        let claim = match named(&pod.spec()["volumes"], name) {
            Some(volume) if volume["secret"].is_object() => {
                let dir = self.dir.path().join(format!("{}-{}", pod.name, text(name)));
                fs::create_dir_all(&dir).unwrap();
                let mode = volume["secret"]["defaultMode"].as_u64().unwrap();
                for (key, content) in self.secret(&volume["secret"]["secretName"]) {
                    // A running node may read the file at any time.
                    let new = dir.join("new");
                    fs::write(&new, content).unwrap();
                    share(&new, mode | 0o440);
                    fs::rename(new, dir.join(key)).unwrap();
                }
                return dir;
            }
            Some(volume) => text(&volume["persistentVolumeClaim"]["claimName"]).to_owned(),
            None => {
                let mut templates = items(&pod.set["volumeClaimTemplates"]);
                assert!(
                    templates.any(|it| it["metadata"]["name"] == *name),
                    "{name}"
                );
                format!("{}-{}", text(name), pod.name)
            }
        };
        let dir = self.claim(&claim);
        // A new ext4 volume is not empty.
        fs::create_dir_all(dir.join("lost+found")).unwrap();
        share(&dir.join("lost+found"), 0o700);
        share(&dir, 0o2775);
        dir
    }

    fn log_file(&self, pod: &Pod) -> PathBuf {
        self.dir.path().join(format!("{}.log", pod.name))
    }
}

impl Drop for Pods {
    fn drop(&mut self) {
        for pod in self.pods.iter().filter(|_| std::thread::panicking()) {
            let log = fs::read_to_string(self.log_file(pod)).unwrap_or_default();
            println!("--- log of {} ---\n{log}", pod.name);
        }
    }
}

fn expand(text: &str, environment: &[(String, String)]) -> String {
    environment
        .iter()
        .fold(text.to_owned(), |text, (name, value)| {
            text.replace(&format!("$({name})"), value)
        })
}

fn pods_of(objects: &[Value]) -> Vec<Pod> {
    let mut pods = Vec::new();
    for set in objects.iter().filter(|it| it["kind"] == "StatefulSet") {
        let ordinals = 0..set["spec"]["replicas"].as_u64().unwrap();
        pods.extend(ordinals.map(|ordinal| Pod {
            name: format!("{}-{ordinal}", text(&set["metadata"]["name"])),
            set: set["spec"].clone(),
            binary: process::binary().to_owned(),
            is_outdated: false,
            process: None,
        }));
    }
    pods
}

/// Returns the body of a successful response, or else the status and the body.
fn curl(arguments: &[&str]) -> Result<String, String> {
    let mut curl = Command::new("curl");
    curl.args(["-sS", "--fail-with-body", "--noproxy", "*", "-m", "20"]);
    let output = curl.args(arguments).output().unwrap();
    let body = String::from_utf8_lossy(&output.stdout).into_owned();
    if output.status.success() {
        return Ok(body);
    }
    Err(format!("{}{body}", String::from_utf8_lossy(&output.stderr)))
}

fn named<'a>(list: &'a Value, name: &Value) -> Option<&'a Value> {
    items(list).find(|item| item["name"] == *name)
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

#[track_caller]
fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}
