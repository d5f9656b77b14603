//! Checks that the connection settings of `psql` work, and that each security parameter is obeyed or refused.

use std::{fs, net::TcpListener, os::unix::fs::PermissionsExt, process::Command};

use proglog_harness::{Server, skip};
use tempfile::TempDir;

use super::Postgres;
use crate::store::{Store, serve};

struct Client {
    postgres: Postgres,
    home: TempDir,
}

impl Client {
    fn new() -> Self {
        let (postgres, home) = (Postgres::start(&[]), tempfile::tempdir().unwrap());
        postgres.home("shop");
        Self { postgres, home }
    }

    fn password(&self) -> &str {
        self.postgres.url.split([':', '@']).nth(2).unwrap()
    }

    /// Replaces `URL`, `PORT`, `SECRET`, `HOME` and the directory of the `SOCKET`.
    fn fill(&self, text: &str) -> String {
        text.replace("SOCKET", self.postgres.instance.directory.to_str().unwrap())
            .replace("PORT", &self.postgres.port().to_string())
            .replace("SECRET", self.password())
            .replace("HOME", self.home.path().to_str().unwrap())
            .replace("URL", &self.postgres.url)
    }

    fn write(&self, file: &str, content: &str) {
        let path = self.home.path().join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, self.fill(content)).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(0o600)).unwrap();
    }

    /// Returns the error, if any. `variables` has words such as `PGHOST=localhost`.
    fn run(&self, mut command: Command, variables: &str) -> Result<(), String> {
        command.env("HOME", self.home.path());
        for (name, value) in variables.split(' ').filter_map(|it| it.split_once('=')) {
            command.env(name, self.fill(value));
        }
        let output = command.output().unwrap();
        let error = String::from_utf8(output.stderr).unwrap();
        assert!(!error.contains(self.password()), "{error}");
        output.status.success().then_some(()).ok_or(error)
    }

    fn proglog(&self, url: &str, variables: &str) -> Result<(), String> {
        let mut command = self.postgres.on_engine("list / --postgres-timeout 5s");
        command.env("PROGLOG_POSTGRES_URL", self.fill(url));
        self.run(command, variables)
    }

    #[track_caller]
    fn connects_like_psql(&self, url: &str, variables: &str) {
        let mut psql = Command::new(self.fill("SOCKET/bin/psql"));
        psql.env_clear()
            .args(["-Xw", "-c", "SELECT", &self.fill(url)]);
        assert_eq!(self.run(psql, variables), Ok(()), "psql: {url} {variables}");
        assert_eq!(self.proglog(url, variables), Ok(()), "{url} {variables}");
    }

    #[track_caller]
    fn is_refused(&self, url: &str, variables: &str, reason: &str) {
        let error = self.proglog(url, variables).expect_err(url);
        assert!(error.contains(reason), "{url} {variables}: {error}");
    }
}

#[test]
fn urls_variables_and_files_work_as_for_psql() {
    let client = Client::new();
    std::os::unix::fs::symlink(client.fill("SOCKET"), client.fill("HOME/project:region:db"))
        .unwrap();
    client.write(
        "passwords",
        "# A comment\nother:*:*:*:wrong\n127.0.0.1:PORT:*:app:SECRET\n",
    );
    client.write(
        ".pg_service.conf",
        "[other]\nport=1\n[shop]\n# A comment\nhost=127.0.0.1\nport=PORT\nuser=app\n",
    );
    for (url, variables) in [
        (
            "postgres://app@/app?host=HOME/project:region:db&port=PORT",
            "",
        ),
        (
            "postgres://app@/app?host=SOCKET&port=PORT&sslmode=verify-full",
            "",
        ),
        (
            "URL?keepalives_count=3&keepalives_idle=30&tcp_user_timeout=9000&connect_timeout=0",
            "",
        ),
        (
            "URL?gssencmode=disable&client_encoding=UTF8&target_session_attrs=primary&sslcompression=0",
            "",
        ),
        (
            "URL?options=-c%20statement_timeout%3D60s&fallback_application_name=shop",
            "PGPORT=1",
        ),
        (
            "postgres://",
            "PGHOST=127.0.0.1 PGPORT=PORT PGUSER=app PGPASSWORD=SECRET",
        ),
        (
            "postgres://app@nowhere.invalid/app",
            "PGHOSTADDR=127.0.0.1 PGPORT=PORT PGPASSWORD=SECRET",
        ),
        (
            "postgres:///app?host=HOME,127.0.0.1&port=PORT&user=app&password=SECRET",
            "",
        ),
        ("postgres://app@127.0.0.1:PORT", "PGPASSFILE=HOME/passwords"),
        ("postgres:///?service=shop", "PGPORT=1 PGPASSWORD=SECRET"),
        (
            "host=127.0.0.1 port = PORT user=app password='SECRET' application_name='a \\' b'",
            "",
        ),
    ] {
        client.connects_like_psql(url, variables);
    }
    client.write(".pgpass", "*:*:*:*:SECRET");
    client.connects_like_psql("postgres://app@127.0.0.1:PORT/app", "");
    fs::set_permissions(
        client.fill("HOME/.pgpass"),
        fs::Permissions::from_mode(0o644),
    )
    .unwrap();
    client.is_refused("postgres://app@127.0.0.1:PORT/app", "", "chmod 600");
    client.is_refused("URL?service=missing", "", "[missing]");
    client.is_refused("postgres:///?port=PORT", "PGSERVICE=missing", "[missing]");
    client.is_refused("URL?keepalives_idle=soon", "", "whole number");
    client.is_refused("URL?target_session_attrs=standby", "", "primary");
    client.is_refused("password='SECRET", "", "quotation mark");
}

#[test]
fn unusable_variables_and_files_are_refused() {
    let client = Client::new();
    client.write(".pg_service.conf", "[a]\nbad\n");
    client.is_refused("URL", "PGSERVICE=missing", "[missing]");
    client.is_refused("URL", "PGSERVICE=a", "lacks =");
    client.is_refused("URL", "PGCONNECT_TIMEOUT=10s", "whole number");
    client.is_refused("URL", "PGTARGETSESSIONATTRS=standby", "primary");
    for mode in ["disable", "prefer", "require", "verify-ca"] {
        let url = format!("URL?sslrootcert=system&sslmode={mode}");
        client.is_refused(&url, "", "verify-full");
    }
    client.write(".postgresql/postgresql.crt", "without a key");
    client.is_refused("URL", "", "sslkey");
    assert_eq!(client.proglog("URL?sslcertmode=disable", ""), Ok(()));
}

#[test]
fn a_demand_for_security_is_met_or_refused() {
    let client = Client::new();
    client.is_refused("URL", "PGCHANNELBINDING=require", "channel binding");
    client.is_refused("URL", "PGREQUIRESSL=1", "TLS");
    client.is_refused("URL?sslmode=", "PGSSLMODE=verify-full", "sslmode");
    client.is_refused("URL?requiressl=1", "PGSSLMODE=disable", "TLS");
    client.is_refused("URL", "PGGSSENCMODE=require", "PGGSSENCMODE");
    client.is_refused(
        "URL?require_auth=scram-sha-256",
        "",
        "channel_binding=require",
    );
    client.is_refused(
        "postgres://app@/app?host=SOCKET&port=PORT&requirepeer=x",
        "",
        "requirepeer",
    );
    let authority = client.postgres.control("tls");
    client.is_refused(
        &format!("URL?sslrootcert={authority}&sslcrl=revoked"),
        "",
        "revocation",
    );
    client.is_refused("URL?sslcertmode=require", "", "sslcertmode");
    client.write(
        ".postgresql/root.crt",
        &fs::read_to_string(&authority).unwrap(),
    );
    client.connects_like_psql("URL?sslmode=verify-full", "PGCHANNELBINDING=require");
    let foreign = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    client.write(".postgresql/root.crt", &foreign.cert.pem());
    client.is_refused("URL?sslmode=require", "", "certificate");
    fs::remove_file(client.fill("HOME/.postgresql/root.crt")).unwrap();

    client.postgres.control("tls_with_version_1");
    for version in ["1.2", "1.3"] {
        let variables = format!("PGSSLMAXPROTOCOLVERSION=TLSv{version} PGCHANNELBINDING=require");
        client.connects_like_psql("URL?sslmode=require", &variables);
    }
    client.postgres.set("ssl_max_protocol_version", "TLSv1.2");
    client.is_refused(
        "URL?sslmode=require&ssl_min_protocol_version=TLSv1.3",
        "",
        "TLS",
    );
}

#[test]
fn renewed_passwords_and_certificates_are_read_for_new_connections() {
    let client = Client::new();
    let authority = client.postgres.control("tls");
    client.write("passwords", "*:*:*:*:SECRET");
    let url = format!(
        "postgres://app@127.0.0.1:PORT/app?passfile=HOME/passwords&sslrootcert={authority}"
    );
    let server = serve(
        &client.postgres,
        &client.fill(&format!("--dir shop --postgres-url {url}")),
    );
    server.ok("PUT /v1/stream/a", "1");
    client.postgres.sql(r"ALTER ROLE app PASSWORD 'a:b\c'");
    client.write("passwords", r"*:*:*:*:a\:b\\c");
    client.postgres.control("tls");
    proglog_harness::wait_until("the server logs in again", || {
        server.status("GET /v1/stream/a") == 200
    });
}

#[test]
fn a_password_may_have_a_question_mark_and_a_parameter_an_at_sign() {
    let client = Client::new();
    for password in ["a?b", "?a=b&c="] {
        client
            .postgres
            .sql(&format!("ALTER ROLE app PASSWORD '{password}'"));
        for rest in ["/app", "?application_name=a@b"] {
            client.connects_like_psql(
                &format!("postgres://app:{password}@127.0.0.1:PORT{rest}"),
                "",
            );
        }
    }
}

#[test]
fn an_unknown_curve_is_encrypted_refused_or_reported() {
    let client = Client::new();
    client.postgres.control("tls");
    client.postgres.control("tls_with_p521");
    client.connects_like_psql("URL?sslmode=require", "");
    // Whatever relies on the host's key must not accept an unchecked signature.
    client.is_refused("URL?channel_binding=require", "", "P-384");
    client.is_refused("URL?sslmode=require", "PGCHANNELBINDING=require", "P-384");
    client.is_refused("URL?sslrootcert=system", "", "P-384");
    for mode in ["prefer", "require", "verify-ca", "verify-full"] {
        let url = format!("URL?sslmode={mode}&sslrootcert=SOCKET/data/server.crt");
        client.is_refused(&url, "", "P-384");
    }
    let warnings = || Server::start(client.postgres.on_engine("serve --dir shop")).stop();
    assert!(!warnings().contains("without TLS"));
    client.postgres.set("ssl_ecdh_curve", "secp521r1");
    assert!(warnings().contains("without TLS"));
}

#[test]
fn a_silent_address_does_not_hide_the_next() {
    let client = Client::new();
    client.write("hosts", "::1 db\n127.0.0.1 db\n");
    let with_hosts = || {
        let mut command = Command::new("unshare");
        command.args([
            "-rm",
            "sh",
            "-c",
            r#"mount --bind "$HOME/hosts" /etc/hosts && exec "$@""#,
            "sh",
        ]);
        command.env("HOME", client.home.path());
        command
    };
    // It never answers a login.
    let silent = TcpListener::bind(("::1", client.postgres.port()));
    if silent.is_err()
        || !with_hosts()
            .arg("true")
            .output()
            .is_ok_and(|it| it.status.success())
    {
        return skip("the address ::1, and a mount namespace");
    }
    let (mut command, list) = (with_hosts(), client.postgres.on_engine("list /"));
    command.arg(list.get_program()).args(list.get_args());
    let url = "PROGLOG_POSTGRES_URL=postgres://app:SECRET@db:PORT/app?connect_timeout=2";
    assert_eq!(client.run(command, url), Ok(()));
}
