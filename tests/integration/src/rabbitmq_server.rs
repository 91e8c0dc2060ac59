//! A private RabbitMQ node on free ports.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use lapin::{Connection, ConnectionProperties};
use synod_rigs::process::{self, ChildProcess, ReservedPort, command_in_path};
use tokio::time::{Instant, sleep, timeout};

/// The server's `max_message_size`. The default exceeds the outbox's own limit.
pub const MAX_MESSAGE_BYTES: usize = 100_000;

const START_TIMEOUT: Duration = Duration::from_secs(180);

/// A node that is killed when it is dropped, or when the thread that started it exits.
pub struct RabbitMqServer {
    process: Option<ChildProcess>,
    /// Erlang's port mapper. The node would otherwise start one as a daemon, which outlives the test.
    _epmd: ChildProcess,
    directory: PathBuf,
    amqp: ReservedPort,
    amqps: ReservedPort,
    distribution: ReservedPort,
    epmd_port: ReservedPort,
}

impl RabbitMqServer {
    /// Starts a node in `directory`, whose contents are deleted first.
    pub async fn create(directory: &Path) -> Self {
        let _ = fs::remove_dir_all(directory);
        fs::create_dir_all(directory).unwrap();
        let mut openssl = command_in_path("openssl");
        let arguments = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -keyout key.pem \
            -out certificate.pem -subj /CN=test -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE";
        openssl.args(arguments.split(' ')).current_dir(directory);
        let output = process::run(openssl).await;
        assert!(output.status.success(), "{output:?}");

        let [amqp, amqps, distribution, epmd_port] = std::array::from_fn(|_| ReservedPort::take());
        let config = format!(
            "listeners.tcp.1 = {}
            listeners.ssl.1 = {}
            ssl_options.certfile = {2}/certificate.pem
            ssl_options.keyfile = {2}/key.pem
            ssl_options.verify = verify_none
            distribution.listener.interface = 127.0.0.1
            max_message_size = {MAX_MESSAGE_BYTES}
            ",
            amqp.address(),
            amqps.address(),
            directory.display()
        );
        let lines: Vec<_> = config.lines().map(str::trim).collect();
        fs::write(directory.join("rabbitmq.conf"), lines.join("\n")).unwrap();
        let mut epmd = command_in_path("epmd");
        epmd.args(["-address", "127.0.0.1", "-port", &port_of(&epmd_port)]);
        let mut server = Self {
            process: None,
            _epmd: ChildProcess::start("epmd", epmd, directory),
            directory: directory.to_owned(),
            amqp,
            amqps,
            distribution,
            epmd_port,
        };
        server.start().await;
        server
    }

    /// Starts the node with its existing data, and waits until it accepts connections.
    pub async fn start(&mut self) {
        let mut server = command_in_path("rabbitmq-server");
        server.current_dir(&self.directory).env("HOME", &self.directory);
        for (name, file) in [
            ("RABBITMQ_CONFIG_FILE", "rabbitmq.conf"),
            ("RABBITMQ_CONF_ENV_FILE", "rabbitmq-env.conf"),
            ("RABBITMQ_ENABLED_PLUGINS_FILE", "plugins"),
            ("RABBITMQ_LOG_BASE", "log"),
            ("RABBITMQ_MNESIA_BASE", "data"),
        ] {
            server.env(name, self.directory.join(file));
        }
        server.envs([
            ("RABBITMQ_NODENAME", "rabbit@localhost"),
            ("RABBITMQ_DIST_PORT", &port_of(&self.distribution)),
            ("ERL_EPMD_PORT", &port_of(&self.epmd_port)),
            // Makes the script replace itself with the server, so that signals reach the server.
            ("RUNNING_UNDER_SYSTEMD", "true"),
            // Few schedulers, and no busy waiting.
            (
                "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS",
                "+S 2 +sbwt none +sbwtdcpu none +sbwtdio none",
            ),
        ]);
        let mut process = ChildProcess::start("rabbitmq", server, &self.directory);
        let (uri, deadline) = (self.uri(), Instant::now() + START_TIMEOUT);
        let connect = || Connection::connect(&uri, ConnectionProperties::default());
        while !matches!(timeout(Duration::from_secs(10), connect()).await, Ok(Ok(_))) {
            assert!(
                !process.has_exited() && Instant::now() < deadline,
                "RabbitMQ did not start; see {}/log: {}",
                self.directory.display(),
                process.log_output()
            );
            sleep(Duration::from_millis(200)).await;
        }
        // The TLS listener starts after the plain one.
        synod_rigs::wait_for_listener(&mut process, &self.amqps.address()).await;
        self.process = Some(process);
    }

    /// Kills the node with SIGKILL.
    pub async fn kill(&mut self) {
        self.process.take().expect("the node is running").kill().await;
    }

    pub fn uri(&self) -> String {
        format!("amqp://guest:guest@{}/%2f", self.amqp.address())
    }

    pub fn tls_uri(&self) -> String {
        format!("amqps://guest:guest@{}/%2f", self.amqps.address())
    }

    /// Returns the self-signed certificate, in PEM format.
    pub fn certificate(&self) -> String {
        fs::read_to_string(self.directory.join("certificate.pem")).unwrap()
    }
}

fn port_of(port: &ReservedPort) -> String {
    port.address().rsplit(':').next().unwrap().to_owned()
}
