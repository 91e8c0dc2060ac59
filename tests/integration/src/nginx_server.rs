//! Runs nginx.

use std::fs;
use std::path::Path;

use synod_rigs::process::{ChildProcess, command_in_path};
use synod_rigs::wait_for_listener;

/// Starts nginx with these directives in its `http` block, and waits until it listens.
pub async fn start(directory: &Path, http: &str, listen: &str) -> ChildProcess {
    // A single process leaves no workers behind when it is killed, and does not change its user. Debian's
    // default paths are writable only by root.
    let config = format!(
        "daemon off; master_process off; pid nginx.pid; error_log stderr warn;
        events {{}}
        http {{
            client_body_temp_path temp; proxy_temp_path temp;
            fastcgi_temp_path temp; scgi_temp_path temp; uwsgi_temp_path temp;
            log_format upstreams '$upstream_addr: $upstream_status';
            access_log access.log upstreams;
            {http}
        }}"
    );
    fs::write(directory.join("nginx.conf"), config).unwrap();
    let mut nginx = command_in_path("nginx");
    nginx.args(["-c", "nginx.conf", "-p"]).arg(directory);
    let mut process = ChildProcess::start("nginx", nginx, directory);
    wait_for_listener(&mut process, listen).await;
    process
}
