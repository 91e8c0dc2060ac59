//! A private Apache Kafka broker in KRaft mode, on free ports. `install_kafka` in `tests/install.sh` downloads its jars
//! and sets `KAFKA_LIBS`. Every method blocks, and panics on failure.

use std::fs::{self, File};
use std::io::Write as _;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use synod_rigs::process::ReservedPort;
use tempfile::TempDir;

/// The account of [`KafkaBroker::sasl_address`].
pub const USER: &str = "synod";
pub const PASSWORD: &str = "secret";

const CLUSTER_ID: &str = "AAAAAAAAAAAAAAAAAAAAAg";

/// Covers a JVM's start on an overloaded machine.
const START_TIMEOUT: Duration = Duration::from_secs(180);

/// Runs its arguments until a line or the end of stdin arrives. The latter also happens if the test is killed or keeps
/// the broker in a static, and removes the directory `$0`.
const SUPERVISOR: &str =
    r#"trap '' INT TERM; "$@" & read -r _; is_last=$?; kill -9 $!; wait; [ $is_last = 0 ] || rm -rf "$0""#;

/// A broker, which is killed on drop. Unless it was [added](Self::add_broker), it is also its cluster's controller.
#[derive(Debug)]
pub struct KafkaBroker {
    directory: TempDir,
    /// For plaintext clients, for SASL clients, and for the controller.
    ports: [ReservedPort; 3],
    supervisor: Option<Child>,
}

impl KafkaBroker {
    /// Formats a new cluster and starts it, which takes about 6 s.
    pub fn start() -> Self {
        Self::start_advertising(str::to_owned)
    }

    /// Like [`start`](Self::start), but plaintext clients are sent to the address that `advertise` returns for the broker's.
    pub fn start_advertising(advertise: impl FnOnce(&str) -> String) -> Self {
        let mut broker = Self {
            directory: tempfile::tempdir().unwrap(),
            ports: std::array::from_fn(|_| ReservedPort::take()),
            supervisor: None,
        };
        let [plain, sasl, controller] = broker.ports.each_ref().map(ReservedPort::address);
        let (data, file) = (broker.path("data"), broker.path("server.properties"));
        let (advertised, keystore) = (advertise(&plain), broker.path("keystore.pem"));
        let certify = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -keyout key.pem -out ca.pem \
            -subj /CN=test -addext subjectAltName=IP:127.0.0.1 && cat key.pem ca.pem >keystore.pem";
        let output = Command::new("sh")
            .args(["-c", certify])
            .current_dir(&broker.directory)
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        // The short timeouts let a killed broker or consumer be replaced within seconds.
        let settings = format!(
            "process.roles=broker,controller
            node.id=1
            listeners=PLAINTEXT://{plain},SASL_SSL://{sasl},CONTROLLER://{controller}
            advertised.listeners=PLAINTEXT://{advertised},SASL_SSL://{sasl},CONTROLLER://{controller}
            listener.security.protocol.map=PLAINTEXT:PLAINTEXT,SASL_SSL:SASL_SSL,CONTROLLER:PLAINTEXT
            controller.listener.names=CONTROLLER
            controller.quorum.voters=1@{controller}
            ssl.keystore.type=PEM
            ssl.keystore.location={keystore}
            sasl.enabled.mechanisms=SCRAM-SHA-512
            listener.name.sasl_ssl.scram-sha-512.sasl.jaas.config=org.apache.kafka.common.security.scram.ScramLoginModule required;
            authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer
            allow.everyone.if.no.acl.found=true
            super.users=User:ANONYMOUS
            log.dirs={data}
            log.cleaner.dedupe.buffer.size=4194304
            offsets.topic.replication.factor=1
            offsets.topic.num.partitions=1
            group.initial.rebalance.delay.ms=0
            group.min.session.timeout.ms=1000
            broker.session.timeout.ms=6000
            broker.heartbeat.interval.ms=500"
        );
        fs::write(&file, settings).unwrap();
        let account = format!("SCRAM-SHA-512=[name={USER},password={PASSWORD}]");
        let format = ["format", "-t", CLUSTER_ID, "-c", &file, "--add-scram", &account];
        run_java("kafka.tools.StorageTool", &format, "");
        broker.restart();
        broker
    }

    /// Starts a second broker in this one's cluster. It has only the plaintext listener.
    #[must_use]
    pub fn add_broker(&self) -> Self {
        let mut broker = Self {
            directory: tempfile::tempdir().unwrap(),
            ports: std::array::from_fn(|_| ReservedPort::take()),
            supervisor: None,
        };
        let (plain, controller) = (broker.address(), self.ports[2].address());
        let (data, file) = (broker.path("data"), broker.path("server.properties"));
        let settings = format!(
            "process.roles=broker
            node.id=2
            listeners=PLAINTEXT://{plain}
            controller.listener.names=CONTROLLER
            controller.quorum.voters=1@{controller}
            log.dirs={data}
            log.cleaner.dedupe.buffer.size=4194304
            broker.heartbeat.interval.ms=500"
        );
        fs::write(&file, settings).unwrap();
        run_java(
            "kafka.tools.StorageTool",
            &["format", "-t", CLUSTER_ID, "-c", &file],
            "",
        );
        broker.restart();
        broker
    }

    /// Returns the plaintext listener as `HOST:PORT`.
    pub fn address(&self) -> String {
        self.ports[0].address()
    }

    /// Returns the listener that requires TLS and SCRAM-SHA-512.
    pub fn sasl_address(&self) -> String {
        self.ports[1].address()
    }

    /// Returns the file with that listener's self-signed certificate.
    pub fn certificate_path(&self) -> String {
        self.path("ca.pem")
    }

    /// Kills the broker with SIGKILL.
    pub fn kill(&mut self) {
        if let Some(mut supervisor) = self.supervisor.take() {
            supervisor.stdin.take().unwrap().write_all(b"\n").ok();
            supervisor.wait().unwrap();
        }
    }

    /// Starts the broker again with the same data and ports, and waits until it accepts connections.
    pub fn restart(&mut self) {
        self.kill();
        let log = File::create(self.path("log")).unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", SUPERVISOR]).arg(self.directory.path());
        command
            .args(java("kafka.Kafka"))
            .arg(self.path("server.properties"));
        command
            .stdin(Stdio::piped())
            .stdout(log.try_clone().unwrap())
            .stderr(log);
        self.supervisor = Some(command.spawn().unwrap());
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            let log = fs::read_to_string(self.path("log")).unwrap_or_default();
            if log.contains("Kafka Server started") {
                return;
            }
            let is_starting = Instant::now() < deadline && !log.contains("Exiting Kafka");
            assert!(is_starting, "Kafka did not start:\n{log}");
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Creates a topic with Kafka's own tool, which takes about 2 s.
    pub fn create_topic(&self, topic: &str, partition_count: u32) {
        let arguments = [
            "--create",
            "--topic",
            topic,
            "--partitions",
            &partition_count.to_string(),
        ];
        self.run_tool("TopicCommand", &arguments, "");
    }

    /// Runs a class of `org.apache.kafka.tools` against this broker, and returns its stdout.
    pub fn run_tool(&self, class: &str, arguments: &[&str], stdin: &str) -> String {
        let address = self.address();
        let arguments = [&["--bootstrap-server", &address], arguments].concat();
        run_java(&format!("org.apache.kafka.tools.{class}"), &arguments, stdin)
    }

    fn path(&self, name: &str) -> String {
        self.directory.path().join(name).to_str().unwrap().to_owned()
    }
}

impl Drop for KafkaBroker {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Returns a command line whose options favor a quick start and little memory.
fn java(class: &str) -> Vec<String> {
    let libs = std::env::var("KAFKA_LIBS").expect("KAFKA_LIBS is set by `install_kafka` in tests/install.sh");
    let options = "java -Xmx384m -XX:+UseSerialGC -XX:TieredStopAtLevel=1 -XX:-UsePerfData -cp".split(' ');
    options
        .chain([&*format!("{libs}/*"), class])
        .map(str::to_owned)
        .collect()
}

fn run_java(class: &str, arguments: &[&str], stdin: &str) -> String {
    let mut command = Command::new("timeout");
    command
        .arg(START_TIMEOUT.as_secs().to_string())
        .args(java(class))
        .args(arguments);
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    child.stdin.take().unwrap().write_all(stdin.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(
        output.status.success(),
        "{class}: {}\n{stdout}\n{stderr}",
        output.status
    );
    stdout.into_owned()
}
