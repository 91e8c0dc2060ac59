//! Reads the deployment files as Kubernetes, Compose and systemd would, and runs the commands of their guides.

use std::collections::BTreeMap;
use std::fs;
use std::net::Ipv4Addr;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use synod_rigs::process::{binary, run};
use tokio::process::Command;
use yaml_rust2::{Yaml, YamlLoader};

const README: &str = include_str!("../../../../coordinator/deploy/README.md");
const DOCKERFILE: &str = include_str!("../../../../coordinator/deploy/Dockerfile");
const KUBERNETES: &str = include_str!("../../../../coordinator/deploy/kubernetes.yaml");
const AGENT: &str = include_str!("../../../../coordinator/deploy/agent.yaml");
const COMPOSE: &str = include_str!("../../../../coordinator/deploy/compose.yaml");
const UNIT: &str = include_str!("../../../../coordinator/deploy/synod.service");
const SETUP: &str = include_str!("../../../../coordinator/docs/operate/set-up-a-cluster.md");

/// What the guide's reader types at the prompt.
pub(crate) const PASSWORD: &str = "lovelace";

const IMAGE: &str = concat!("synod:", env!("CARGO_PKG_VERSION"));

/// What a platform needs to know to start one replica, or another process of the same binary.
#[derive(Debug, Default)]
pub(crate) struct ReplicaSpec {
    /// The name under which the platform publishes the replica's address.
    pub(crate) host: String,
    /// The arguments of `synod`.
    pub(crate) arguments: Vec<String>,
    pub(crate) environment: BTreeMap<String, String>,
    /// The directory or file of the test that stands for each mount point.
    pub(crate) mounts: BTreeMap<String, PathBuf>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Probe {
    Liveness,
    Readiness,
}

impl Probe {
    /// Returns the URL that the kubelet requests from a pod.
    pub(crate) fn url(self, pod: Ipv4Addr) -> String {
        let container = &resource("StatefulSet")["spec"]["template"]["spec"]["containers"][0];
        let request = match self {
            Self::Liveness => &container["livenessProbe"]["httpGet"],
            Self::Readiness => &container["readinessProbe"]["httpGet"],
        };
        let port = &named(&container["ports"], &request["port"])["containerPort"];
        format!(
            "http://{pod}:{}{}",
            port.as_i64().unwrap(),
            text(&request["path"])
        )
    }
}

/// Returns the pods of the StatefulSet, after checking that Kubernetes would start and publish all of them at once.
pub(crate) async fn kubernetes(directory: &Path) -> Vec<ReplicaSpec> {
    let commands = run_guide(README, "Kubernetes", directory).await;
    let namespace = after(&commands, "kubectl create namespace ");
    let [service, budget, set] = ["Service", "PodDisruptionBudget", "StatefulSet"].map(resource);
    let template = &set["spec"]["template"];
    let (pod, container) = (&template["spec"], &template["spec"]["containers"][0]);
    assert_eq!(text(&set["spec"]["podManagementPolicy"]), "Parallel");
    assert_eq!(set["spec"]["serviceName"], service["metadata"]["name"]);
    assert_eq!(text(&service["spec"]["clusterIP"]), "None");
    assert_eq!(service["spec"]["publishNotReadyAddresses"].as_bool(), Some(true));
    assert_eq!(service["spec"]["selector"], template["metadata"]["labels"]);
    assert_eq!(
        budget["spec"]["selector"]["matchLabels"],
        template["metadata"]["labels"]
    );
    assert_eq!(budget["spec"]["maxUnavailable"].as_i64(), Some(1));
    let ids = ["runAsUser", "runAsGroup"].map(|id| pod["securityContext"][id].as_i64().unwrap().to_string());
    assert_eq!(ids.join(":"), after(DOCKERFILE, "USER "));

    let replica = |ordinal: i64| {
        let name = format!("{}-{ordinal}", text(&set["metadata"]["name"]));
        let mut spec = from_image(&container["image"], &container["args"]);
        spec.host = format!("{name}.{}.{namespace}.svc", text(&set["spec"]["serviceName"]));
        for variable in container["env"].as_vec().unwrap() {
            let value = match variable["valueFrom"]["fieldRef"]["fieldPath"].as_str() {
                Some("metadata.namespace") => namespace.to_owned(),
                Some("metadata.labels['apps.kubernetes.io/pod-index']") => ordinal.to_string(),
                Some(field) => panic!("the test does not know the field {field}"),
                None => expand(text(&variable["value"]), &spec.environment),
            };
            spec.environment.insert(text(&variable["name"]).to_owned(), value);
        }
        for mount in container["volumeMounts"].as_vec().unwrap() {
            let target = directory.join(&name).join(text(&mount["name"]));
            if mount["name"] == set["spec"]["volumeClaimTemplates"][0]["metadata"]["name"] {
                fs::create_dir_all(target.join("lost+found")).unwrap();
            } else {
                let volume = named(&pod["volumes"], &mount["name"]);
                let object = match volume["secret"]["secretName"].as_str() {
                    Some(secret) => format!("secret generic {secret}"),
                    None => format!("configmap {}", text(&volume["configMap"]["name"])),
                };
                let source = after(
                    &commands,
                    &format!("kubectl -n {namespace} create {object} --from-file="),
                );
                project(&directory.join(source), &target);
            }
            spec.mounts.insert(text(&mount["mountPath"]).to_owned(), target);
        }
        spec
    };
    (0..set["spec"]["replicas"].as_i64().unwrap())
        .map(replica)
        .collect()
}

/// Returns the sidecar of `agent.yaml`. `secrets` has a directory for each secret, with a file for each key.
pub(crate) fn agent(directory: &Path, secrets: &BTreeMap<&str, PathBuf>) -> ReplicaSpec {
    let pod = &YamlLoader::load_from_str(AGENT).unwrap()[0]["spec"]["template"]["spec"];
    let container = &pod["initContainers"][0];
    let mut spec = from_image(&container["image"], &container["args"]);
    text(&container["name"]).clone_into(&mut spec.host);
    for variable in container["env"].as_vec().unwrap() {
        let name = text(&variable["name"]);
        let value = variable["value"].as_str();
        let value = value.unwrap_or_else(|| panic!("{name} comes from a secret, and so cannot rotate"));
        spec.environment.insert(name.to_owned(), value.to_owned());
    }
    for mount in container["volumeMounts"].as_vec().unwrap() {
        assert!(mount["subPath"].is_badvalue(), "the kubelet would not update it");
        let target = directory.join(&spec.host).join(text(&mount["name"]));
        match named(&pod["volumes"], &mount["name"])["secret"]["secretName"].as_str() {
            Some(secret) => project(&secrets[secret], &target),
            None => fs::create_dir_all(&target).unwrap(),
        }
        spec.mounts.insert(text(&mount["mountPath"]).to_owned(), target);
    }
    spec
}

/// Returns the URL of the sidecar's readiness probe.
pub(crate) fn agent_readiness_url(pod: Ipv4Addr) -> String {
    let spec = &YamlLoader::load_from_str(AGENT).unwrap()[0]["spec"]["template"]["spec"];
    let request = &spec["initContainers"][0]["readinessProbe"]["httpGet"];
    format!(
        "http://{pod}:{}{}",
        request["port"].as_i64().unwrap(),
        text(&request["path"])
    )
}

/// Replaces the only key of a mounted secret, as the kubelet does.
pub(crate) fn update_secret(mount: &Path, key: &str, value: &str) {
    fs::create_dir(mount.join("..2")).unwrap();
    fs::write(mount.join("..2").join(key), value).unwrap();
    symlink("..2", mount.join("..data_tmp")).unwrap();
    fs::rename(mount.join("..data_tmp"), mount.join("..data")).unwrap();
    fs::remove_dir_all(mount.join("..1")).unwrap();
}

/// Returns the replicas of the Compose file.
pub(crate) async fn compose(directory: &Path) -> Vec<ReplicaSpec> {
    run_guide(README, "Docker Compose", directory).await;
    compose_services(directory, |name| name.starts_with("synod-"))
}

pub(crate) fn compose_console(directory: &Path) -> ReplicaSpec {
    compose_services(directory, |name| name == "console").remove(0)
}

/// Returns the `server` block of the Compose file's proxy, with the given addresses.
pub(crate) fn compose_proxy(directory: &Path, listen: &str, console: Ipv4Addr) -> String {
    let proxy = &YamlLoader::load_from_str(COMPOSE).unwrap()[0]["services"]["console-proxy"];
    let [template, users] = [0, 1].map(|index| Vec::from_iter(text(&proxy["volumes"][index]).split(':')));
    let template = fs::read_to_string(Path::new("../../coordinator/deploy").join(template[0])).unwrap();
    let secret = interpolate(text(&proxy["environment"]["SYNOD_CONSOLE_SECRET"]), directory);
    template
        .replace("listen 80", &format!("listen {listen}"))
        .replace("//console:", &format!("//{console}:"))
        .replace(users[1], directory.join(users[0]).to_str().unwrap())
        .replace("${SYNOD_CONSOLE_SECRET}", &secret)
}

/// Reads a value of the form `${NAME:?MESSAGE}` from `.env`.
fn interpolate(value: &str, directory: &Path) -> String {
    match value.strip_prefix("${").and_then(|rest| rest.split_once(":?")) {
        Some((name, _)) => after(
            &fs::read_to_string(directory.join(".env")).unwrap(),
            &format!("{name}="),
        )
        .to_owned(),
        None => value.to_owned(),
    }
}

fn compose_services(directory: &Path, is_selected: fn(&str) -> bool) -> Vec<ReplicaSpec> {
    let file = &YamlLoader::load_from_str(COMPOSE).unwrap()[0];
    let replica = |(name, service): (&str, &Yaml)| {
        let service = merged(service);
        let mut spec = from_image(service["image"], service.get("command").unwrap_or(&&Yaml::Null));
        spec.host = name.to_owned();
        for (name, value) in merged(service["environment"]) {
            spec.environment
                .insert(name.to_owned(), interpolate(text(value), directory));
        }
        for volume in service["volumes"].as_vec().unwrap() {
            let (source, target) = text(volume).trim_end_matches(":ro").split_once(':').unwrap();
            if !file["volumes"][source].is_badvalue() {
                fs::create_dir(directory.join(source)).expect("no two replicas share a volume");
            }
            spec.mounts.insert(target.to_owned(), directory.join(source));
        }
        spec
    };
    merged(&file["services"])
        .into_iter()
        .filter(|(name, _)| is_selected(name))
        .map(replica)
        .collect()
}

/// Returns the unit on each machine of "Set up a cluster", which get these addresses.
pub(crate) async fn systemd(directory: &Path, machines: &[Ipv4Addr]) -> Vec<ReplicaSpec> {
    let guide = (1..)
        .zip(machines)
        .fold(SETUP.to_owned(), |guide, (id, machine)| {
            guide.replace(&format!("10.0.0.{id}"), &machine.to_string())
        });
    run_guide(&guide, "Set up a cluster", directory).await;
    let replica = |(id, machine): (u32, &Ipv4Addr)| {
        let local = |path: &str| directory.join(path).display().to_string();
        // The unit can write only to its state directory.
        let state = format!("/var/lib/{}", after(UNIT, "StateDirectory="));
        let config = code(&guide, "Set up a cluster", "toml");
        assert!(config.contains(&format!("data = \"{state}\"")));
        let config = config
            .replace("replica = 1", &format!("replica = {id}"))
            .replace(&state, &local(&format!("state-{id}")))
            .replace("/etc/synod/tls", &local("certs/replica/main"))
            .replace("/etc/synod/roles.toml", &local("certs/roles.toml"));
        let file = directory.join(format!("synod-{id}.toml"));
        fs::write(&file, config).unwrap();
        let arguments = after(UNIT, "ExecStart=/usr/local/bin/synod ").split(' ');
        ReplicaSpec {
            host: machine.to_string(),
            arguments: arguments.map(str::to_owned).collect(),
            environment: BTreeMap::new(),
            mounts: [("/etc/synod.toml".to_owned(), file)].into(),
        }
    };
    (1..).zip(machines).map(replica).collect()
}

/// Returns a container of the Dockerfile's image. `arguments` replaces the image's default, if it is a list.
fn from_image(image: &Yaml, arguments: &Yaml) -> ReplicaSpec {
    assert_eq!(text(image), IMAGE);
    assert!(README.contains(&format!("--tag {IMAGE} ")));
    assert!(DOCKERFILE.contains(concat!("FROM rust:", env!("CARGO_PKG_RUST_VERSION"))));
    assert_eq!(after(DOCKERFILE, "ENTRYPOINT "), r#"["synod"]"#);
    let default = &YamlLoader::load_from_str(after(DOCKERFILE, "CMD ")).unwrap()[0];
    let arguments = arguments.as_vec().or(default.as_vec()).unwrap();
    ReplicaSpec {
        arguments: arguments.iter().map(|one| text(one).to_owned()).collect(),
        ..ReplicaSpec::default()
    }
}

/// Runs the commands of a section that create `certs`, and returns all of its commands.
async fn run_guide(guide: &str, heading: &str, directory: &Path) -> String {
    let commands = code(guide, heading, "sh");
    let is_local = |line: &&str| {
        ["synod cert ", "cp ", "chmod ", "printf "]
            .iter()
            .any(|start| line.starts_with(start))
    };
    let script: Vec<_> = commands.lines().filter(is_local).collect();
    let script = format!("synod() {{ \"$0\" \"$@\"; }}\n{}", script.join("\n"));
    let script = script.replace(
        "openssl passwd -apr1",
        &format!("openssl passwd -apr1 {PASSWORD}"),
    );
    let mut shell = Command::new("sh");
    shell
        .args(["-ec", &script])
        .arg(binary("synod"))
        .current_dir(directory);
    let output = run(shell).await;
    assert!(output.status.success(), "{output:?}");
    commands
}

/// Returns the code blocks in one language, from a heading to the next one.
fn code(guide: &str, heading: &str, language: &str) -> String {
    let (_, rest) = guide.split_once(&format!("# {heading}\n")).expect(heading);
    let blocks = rest.split("\n##").next().unwrap().split("```").skip(1).step_by(2);
    blocks.filter_map(|block| block.strip_prefix(language)).collect()
}

/// Returns the rest of the line that starts with `prefix`.
fn after<'a>(file: &'a str, prefix: &str) -> &'a str {
    let rest = file.lines().find_map(|line| line.strip_prefix(prefix));
    rest.unwrap_or_else(|| panic!("no line starts with `{prefix}`"))
}

/// Lays out a file, or the files of a directory, as the kubelet does for a secret or a config map.
fn project(source: &Path, target: &Path) {
    let files = match fs::read_dir(source) {
        Ok(entries) => entries.map(|entry| entry.unwrap().path()).collect(),
        Err(_) => vec![source.to_owned()],
    };
    fs::create_dir_all(target.join("..1")).unwrap();
    symlink("..1", target.join("..data")).unwrap();
    for file in files {
        let name = file.file_name().unwrap();
        fs::copy(&file, target.join("..1").join(name)).unwrap();
        symlink(Path::new("..data").join(name), target.join(name)).unwrap();
    }
}

/// Replaces each `$(NAME)` with a variable that was defined earlier.
fn expand(value: &str, variables: &BTreeMap<String, String>) -> String {
    variables.iter().fold(value.to_owned(), |value, (name, defined)| {
        value.replace(&format!("$({name})"), defined)
    })
}

fn resource(kind: &str) -> Yaml {
    let mut documents = YamlLoader::load_from_str(KUBERNETES).unwrap().into_iter();
    documents.find(|one| text(&one["kind"]) == kind).expect(kind)
}

fn named<'a>(list: &'a Yaml, name: &Yaml) -> &'a Yaml {
    let found = list.as_vec().unwrap().iter().find(|one| one["name"] == *name);
    found.unwrap_or_else(|| panic!("no element has the name {name:?}"))
}

/// Returns the entries of a mapping, including those of its merge key `<<`.
fn merged(mapping: &Yaml) -> BTreeMap<&str, &Yaml> {
    let inherited = mapping["<<"].as_hash().into_iter().flatten();
    let entries = inherited.chain(mapping.as_hash().unwrap());
    let entries = entries.map(|(key, value)| (text(key), value));
    entries.filter(|(key, _)| *key != "<<").collect()
}

fn text(node: &Yaml) -> &str {
    node.as_str()
        .unwrap_or_else(|| panic!("{node:?} is not a string"))
}

#[test]
fn image_lets_its_user_create_the_agents_default_socket() {
    let (user, group) = after(DOCKERFILE, "USER ").split_once(':').unwrap();
    let install = format!("RUN install --directory --owner {user} --group {group} --mode 750 /run/synod\n");
    assert!(DOCKERFILE.contains(&install));
}
