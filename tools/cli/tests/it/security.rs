//! Runs a real node with mTLS certificates. The security rules are tested in `net/server/tests/it/trust`; these tests
//! show that the CLI commands work with them.

use crate::command::{ProgramOutput, TIDELOG_BIN, run};
use crate::node::{self, ProcessExt, free_address};
use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use tidelog_connection::LayerFactory;
use tidelog_tls::{Credentials, Files};

fn tidelog_command(dir: &Path, line: &str) -> Command {
    let mut command = Command::new(TIDELOG_BIN);
    command.args(line.split(' ')).current_dir(dir);
    command
}

/// Asserts the exit code, and that stdout or stderr contains `expected_text`.
#[track_caller]
fn assert_output(output: &ProgramOutput, code: i32, expected_text: &str) {
    assert!(
        output.code == code
            && (output.stdout.contains(expected_text) || output.stderr.contains(expected_text)),
        "{output:?}"
    );
}

/// Runs a TLS handshake until the other end rejects it or closes the connection.
fn tls_handshake(address: &str, files: Files) {
    let mut tls = Credentials::load(files).unwrap().client_layer();
    let mut buffer = [0; 4096];
    let mut stream = std::net::TcpStream::connect(address).unwrap();
    while stream.write_all(&tls.encode(&[])).is_ok()
        && let Ok(received_len @ 1..) = stream.read(&mut buffer)
        && tls.decode(&buffer[..received_len], &mut |_| {}).is_ok()
    {}
}

/// Asserts that only the owner can access `path` and everything below it.
fn assert_private(path: &Path) {
    let mode = path.metadata().unwrap().permissions().mode() & 0o777;
    assert_eq!(mode, if path.is_dir() { 0o700 } else { 0o600 }, "{path:?}");
    path.read_dir().into_iter().flatten().for_each(|entry| assert_private(&entry.unwrap().path()));
}

#[test]
fn node_without_certificate_listens_only_on_loopback() {
    let dir = tempfile::tempdir().unwrap();
    let output =
        run(&mut tidelog_command(dir.path(), "serve --dev --dir data --listen 0.0.0.0:0"), Vec::new());
    // The error names the setting that allows plaintext connections from other hosts.
    assert_output(&output, 1, "security.mode = \"plaintext\"");
    assert!(!dir.path().join("data").exists());
}

#[test]
fn permissions_are_granted_enforced_audited_and_revoked() {
    let dir = tempfile::tempdir().unwrap();
    let address = free_address();
    let run_without_certificate =
        |line: &str| run(&mut tidelog_command(dir.path(), line), b"record\n".to_vec());
    let run_as = |client: &str, line: &str| {
        run_without_certificate(&format!(
            "{line} --cluster {address} --tls-ca ca.pem --tls-cert client-{client}.pem --tls-key client-{client}.key"
        ))
    };
    // Create a CA, and certificates for the node and for two clients. `admin` has all permissions, and `shop` has none.
    for line in ["init", "issue node 1", "issue client admin shop"] {
        assert_output(&run_without_certificate(&format!("pki {line} --dir .")), 0, "wrote");
    }
    assert_output(&run_without_certificate("pki init --dir ."), 1, "already contains a CA");
    std::fs::create_dir(dir.path().join("data")).unwrap();
    let mut serve = tidelog_command(dir.path(), &format!("serve --dev --dir data --listen {address}"));
    let certificate_files = [("CA", "ca.pem"), ("CERTIFICATE", "node-1.pem"), ("KEY", "node-1.key")];
    serve.envs(certificate_files.map(|(key, file)| (format!("TIDELOG_SECURITY_{key}"), file)));
    serve.envs([("TIDELOG_ADMIN_LISTEN", "127.0.0.1:0"), ("TIDELOG_LOG", "error")]);
    let mut node = node::spawn(serve);
    let admin_port = node.wait_ready()["admin"].as_str().unwrap().to_owned();

    assert_output(&run_as("shop", "read"), 1, "missing permission read --log ");
    assert_output(&run_as("shop", "backup create --to backups"), 1, "has the permission admin");
    // `append` is a permission on logs, so it cannot be granted for metadata keys.
    assert_output(&run_as("admin", "acl grant shop append --keys k"), 2, "permissions do not match");
    // `--log` grants access to exactly one name, so `def` does not cover the log `default`. `--logs` below takes a
    // prefix.
    assert_output(&run_as("admin", "acl grant shop read --log def --wait 60s"), 0, "has read --log \"def\"");
    assert_output(&run_as("shop", "read"), 1, "missing permission");
    // The admin (HTTP) port does not show the names of logs and clients to a request without a certificate.
    for page in ["logs", "clients"] {
        let mut plaintext = std::net::TcpStream::connect(&admin_port).unwrap();
        let mut response = String::new();
        plaintext.write_all(format!("GET /metrics/{page} HTTP/1.0\r\n\r\n").as_bytes()).unwrap();
        plaintext.read_to_string(&mut response).unwrap();
        assert!(response.starts_with("HTTP/1.1 403"), "{response}");
        node.wait_logged(&[&format!("the admin port: /metrics/{page}")]);
    }
    assert_output(
        &run_as("admin", "acl grant shop read,append --logs def --wait 60s"),
        0,
        "confirmed by 1 node",
    );
    assert_eq!(run_as("shop", "append").code, 0);
    assert_output(&run_as("shop", "read"), 0, "record");
    assert_eq!(run_as("shop", "append --key k").code, 0);
    assert_output(&run_as("admin", "log create other"), 0, "created");
    assert_output(&run_as("admin", "acl grant shop read --log other --wait 60s"), 0, "has read");
    assert_output(&run_as("shop", "append other --key k"), 1, "missing permission append");
    assert_output(&run_as("shop", "log alter other -c segment.ms=1"), 1, "missing permission own");
    // Not even a grant for all logs covers the log of the consumer groups.
    assert_output(&run_as("admin", "acl grant other read,append,own --logs= --wait 60s"), 0, "has read");
    assert_output(&run_without_certificate("pki issue client other --dir ."), 0, "wrote");
    assert_output(&run_as("other", "group delete billing --yes"), 1, "only an admin");
    assert_output(&run_as("shop", "log seal default"), 1, "may not seal");
    // The audit log records both allowed and denied requests.
    node.wait_logged(&[
        "allowed principal=\"client admin\" from=127.",
        "rejected principal=\"client shop\" from=127.",
    ]);
    assert_output(&run_as("shop", "partition list"), 1, "missing permission observe");
    assert_output(&run_as("admin", "acl grant shop observe --wait 60s"), 0, "has observe");
    assert_output(&run_as("shop", "cluster accept-time"), 1, "missing permission admin");
    // A debug bundle has the metrics for both clients, but the node's log only for the admin.
    for (name, sees_log) in [("admin", true), ("shop", false)] {
        run_as(name, &format!("debug bundle --out {name}.gz --admin {admin_port}"));
        let file = std::fs::File::open(dir.path().join(format!("{name}.gz"))).unwrap();
        let mut bundle = String::new();
        flate2::read::GzDecoder::new(file).read_to_string(&mut bundle).unwrap();
        assert_eq!(
            (bundle.contains("tidelog_live"), bundle.contains("allowed principal=")),
            (true, sees_log)
        );
    }
    node.wait_logged(&["action=\"the admin port: /debug/log\""]);
    assert_output(&run_as("admin", "acl list"), 0, "shop");
    node.wait_logged(&["list permissions and quotas"]);
    // A certificate for `admin` from another CA is rejected.
    assert_output(&run_without_certificate("pki init --dir other"), 0, "wrote");
    assert_output(&run_without_certificate("pki issue client admin --dir other"), 0, "wrote");
    let [ca, certificate, key] =
        ["ca.pem", "other/client-admin.pem", "other/client-admin.key"].map(|it| dir.path().join(it));
    tls_handshake(&admin_port, Files { ca, certificate, key });
    node.wait_logged(&["the admin port: TLS: the remote certificate is not signed by a CA"]);
    assert_output(&run_as("admin", "acl revoke admin"), 2, "cannot revoke itself");
    assert_output(&run_as("admin", "acl revoke shop --wait 60s"), 0, "is revoked");
    assert_output(&run_as("shop", "read"), 1, "client shop is revoked");
    let grant = "acl grant shop read --log default --wait 60s";
    assert_output(&run_as("admin", grant), 1, "--reinstate");
    assert_output(&run_as("admin", &format!("{grant} --reinstate")), 0, "has read");
    assert_output(&run_as("shop", "read"), 0, "record");
    node.signal(nix::sys::signal::SIGTERM);
    node.wait_exit();
    assert_private(&dir.path().join("data"));
}

/// Logs in to a Kafka port with PLAIN, and returns the connection unless the node closes it.
pub(crate) fn log_in(address: &str, name: &str, password: &str) -> Option<std::net::TcpStream> {
    let mut stream = std::net::TcpStream::connect(address).unwrap();
    // Version 0 of SaslHandshake (API key 17), after which the token is a frame of its own.
    for frame in ["\0\x11\0\0\0\0\0\x01\0\0\0\x05PLAIN", &format!("\0{name}\0{password}")] {
        let mut length = (frame.len() as u32).to_be_bytes();
        stream.write_all(&[&length, frame.as_bytes()].concat()).ok()?;
        stream.read_exact(&mut length).ok()?;
        stream.read_exact(&mut vec![0; u32::from_be_bytes(length) as usize]).ok()?;
    }
    Some(stream)
}

#[test]
fn certificate_without_the_advertised_kafka_host_causes_warnings() {
    let dir = tempfile::tempdir().unwrap();
    let tidelog = |line: &str| run(&mut tidelog_command(dir.path(), line), Vec::new());
    assert_output(&tidelog("pki init --dir ."), 0, "wrote");
    for host in ["example.org:9092", "kafka-{9091+id}", "a.example.org,b.example.org"] {
        assert_output(&tidelog(&format!("pki issue node 1 --dir . --host {host}")), 2, "neither a host name");
    }
    assert_output(&tidelog("pki issue node 2 --dir . --host ::{id}"), 0, "wrote");
    assert_output(&tidelog("pki issue node 1 --dir . --host kafka-{id}.example.org"), 0, "wrote");
    let init = "config init n.toml --id 1 --nodes 127.0.0.1:7101 --set security.ca=ca.pem \
        --set security.certificate=node-1.pem --set security.key=node-1.key --set kafka.listen=127.0.0.1:9092 \
        --set kafka.advertise=kafka-{id}.example.org:9092";
    assert_output(&tidelog(init), 0, "n.toml");
    let checked = tidelog("config check n.toml");
    assert!(checked.code == 0 && !format!("{checked:?}").contains("--host"), "{checked:?}");
    assert_output(
        &tidelog("pki issue node 1 --dir ."),
        0,
        "named the host kafka-1.example.org, but the new one",
    );
    assert_output(
        &tidelog("config check n.toml"),
        0,
        "does not name the advertised host kafka-1.example.org",
    );
}

#[test]
fn user_is_set_listed_audited_and_removed() {
    let dir = tempfile::tempdir().unwrap();
    let address = free_address();
    let user = |line: &str, input: &str| {
        run(&mut tidelog_command(dir.path(), &format!("user {line} --cluster {address}")), input.into())
    };
    std::fs::create_dir(dir.path().join("data")).unwrap();
    let mut serve = tidelog_command(dir.path(), &format!("serve --dev --dir data --listen {address}"));
    serve.envs([("TIDELOG_KAFKA_LISTEN", "127.0.0.1:0"), ("TIDELOG_KAFKA_PROTOCOL", "sasl_plaintext")]);
    let mut node = node::spawn(serve);
    let kafka = node.wait_ready()["kafka"].as_str().unwrap().to_owned();

    assert_output(&user("set shop", "\n"), 2, "must have one line with a password");
    assert_output(&user("set shop --wait 60s", "correct horse\n"), 0, "user shop has its password set");
    assert_output(&user("list", ""), 0, "shop  SCRAM-SHA-256, SCRAM-SHA-512");
    let mut connection = crate::clock::wait_for("a login", || log_in(&kafka, "shop", "correct horse"));
    assert!(log_in(&kafka, "shop", "wrong").is_none());
    node.wait_logged(&["change users", "PLAIN login of user", "failed: the password is wrong"]);
    assert_output(&user("remove shop --wait 60s", ""), 0, "user shop is removed");
    node.wait_logged(&["user shop was removed"]);
    assert_eq!(connection.read(&mut [0]).unwrap(), 0);
    assert!(log_in(&kafka, "shop", "correct horse").is_none());
    node.signal(nix::sys::signal::SIGTERM);
    node.wait_exit();
}
