//! A real node with certificates. The rules are tested in `net/server/tests/it/trust`; this shows that the commands fit them.

use crate::command::{PROGRAM, ProgramOutput, run};
use crate::node::{self, ProcessExt, free_address};
use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use tidelog_connection::LayerFactory;
use tidelog_tls::{Credentials, Files};

fn command(dir: &Path, line: &str) -> Command {
    let mut command = Command::new(PROGRAM);
    command.args(line.split(' ')).current_dir(dir);
    command
}

#[track_caller]
fn expect(said: &ProgramOutput, code: i32, words: &str) {
    assert!(said.code == code && (said.stdout.contains(words) || said.stderr.contains(words)), "{said:?}");
}

/// Runs a TLS handshake until the other end rejects it or closes the connection.
fn shake_hands(address: &str, files: Files) {
    let (mut tls, mut buffer) = (Credentials::load(files).unwrap().dialled(), [0; 4096]);
    let mut stream = std::net::TcpStream::connect(address).unwrap();
    while stream.write_all(&tls.encode(&[])).is_ok()
        && let Ok(bytes @ 1..) = stream.read(&mut buffer)
        && tls.decode(&buffer[..bytes], &mut |_| {}).is_ok()
    {}
}

fn assert_private(path: &Path) {
    let mode = path.metadata().unwrap().permissions().mode() & 0o777;
    assert_eq!(mode, if path.is_dir() { 0o700 } else { 0o600 }, "{path:?}");
    path.read_dir().into_iter().flatten().for_each(|entry| assert_private(&entry.unwrap().path()));
}

#[test]
fn a_node_without_a_certificate_listens_only_on_loopback() {
    let dir = tempfile::tempdir().unwrap();
    let said = run(&mut command(dir.path(), "serve --dev --dir data --listen 0.0.0.0:0"), Vec::new());
    expect(&said, 1, "security.mode = \"open\"");
    assert!(!dir.path().join("data").exists());
}

#[test]
fn rights_are_granted_enforced_audited_and_revoked() {
    let (dir, address) = (tempfile::tempdir().unwrap(), free_address());
    let local = |line: &str| run(&mut command(dir.path(), line), b"record\n".to_vec());
    let by = |name: &str, line: &str| {
        local(&format!(
            "{line} --cluster {address} --tls-ca ca.pem --tls-cert client-{name}.pem --tls-key client-{name}.key"
        ))
    };
    for line in ["init", "issue node 1", "issue client admin shop"] {
        expect(&local(&format!("pki {line} --dir .")), 0, "wrote");
    }
    expect(&local("pki init --dir ."), 1, "has a CA already");
    std::fs::create_dir(dir.path().join("data")).unwrap();
    let mut serve = command(dir.path(), &format!("serve --dev --dir data --listen {address}"));
    let files = [("CA", "ca.pem"), ("CERTIFICATE", "node-1.pem"), ("KEY", "node-1.key")];
    serve.envs(files.map(|(key, file)| (format!("TIDELOG_SECURITY_{key}"), file)));
    serve.envs([("TIDELOG_ADMIN_LISTEN", "127.0.0.1:0"), ("TIDELOG_LOG", "error")]);
    let mut node = node::spawn(serve);
    let admin_port = node.wait_ready()["admin"].as_str().unwrap().to_owned();

    expect(&by("shop", "read"), 1, "lacks the right read --log ");
    expect(&by("admin", "acl grant shop append --keys k"), 2, "do not fit");
    expect(&by("admin", "acl grant shop read --log def --wait 60s"), 0, "has read --log \"def\"");
    expect(&by("shop", "read"), 1, "lacks the right");
    for page in ["logs", "clients"] {
        let (mut plain, mut answer) = (std::net::TcpStream::connect(&admin_port).unwrap(), String::new());
        plain.write_all(format!("GET /metrics/{page} HTTP/1.0\r\n\r\n").as_bytes()).unwrap();
        plain.read_to_string(&mut answer).unwrap();
        assert!(answer.starts_with("HTTP/1.1 403"), "{answer}");
        node.wait_logged(&[&format!("the admin port: /metrics/{page}")]);
    }
    expect(&by("admin", "acl grant shop read,append --logs def --wait 60s"), 0, "confirmed by 1 node");
    assert_eq!(by("shop", "append").code, 0);
    expect(&by("shop", "read"), 0, "record");
    expect(&by("shop", "log seal default"), 1, "may not seal");
    node.wait_logged(&["allowed who=\"client admin\" from=127.", "refused who=\"client shop\" from=127."]);
    expect(&by("shop", "member list"), 1, "lacks the right observe");
    expect(&by("admin", "acl grant shop observe --wait 60s"), 0, "has observe");
    expect(&by("shop", "cluster accept-time"), 1, "lacks the right admin");
    for (name, sees_log) in [("admin", true), ("shop", false)] {
        by(name, &format!("debug bundle --out {name}.gz --admin {admin_port}"));
        let (file, mut bundle) =
            (std::fs::File::open(dir.path().join(format!("{name}.gz"))).unwrap(), String::new());
        flate2::read::GzDecoder::new(file).read_to_string(&mut bundle).unwrap();
        assert_eq!((bundle.contains("tidelog_live"), bundle.contains("allowed who=")), (true, sees_log));
    }
    node.wait_logged(&["what=\"the admin port: /debug/log\""]);
    expect(&by("admin", "acl list"), 0, "shop");
    node.wait_logged(&["list rights and quotas"]);
    expect(&local("pki init --dir other"), 0, "wrote");
    expect(&local("pki issue client admin --dir other"), 0, "wrote");
    let [ca, certificate, key] =
        ["ca.pem", "other/client-admin.pem", "other/client-admin.key"].map(|it| dir.path().join(it));
    shake_hands(&admin_port, Files { ca, certificate, key });
    node.wait_logged(&["the admin port: TLS: the other end's certificate is not signed by a CA"]);
    expect(&by("admin", "acl revoke admin"), 2, "cannot revoke itself");
    expect(&by("admin", "acl revoke shop --wait 60s"), 0, "is revoked");
    expect(&by("shop", "read"), 1, "client shop is revoked");
    node.signal(nix::sys::signal::SIGTERM);
    node.wait_end();
    assert_private(&dir.path().join("data"));
}
