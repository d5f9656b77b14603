//! Turns [`Parameters`] into the settings for each host.

use std::{
    net::{IpAddr, Ipv6Addr},
    path::Path,
    sync::Mutex,
    time::Duration,
};

use proglog_engine::{Result, lock, random};
use tokio::net::lookup_host;
use tokio_postgres::{
    Config,
    config::{ChannelBinding, LoadBalanceHosts, SslMode},
};

use crate::{
    PostgresOptions,
    connection::{Connection, silence, wait},
    fault::Fault,
    parameters::{Parameters, SESSION_TARGETS, invalid, split_port},
    password,
    tls::Tls,
};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Where builds of libpq look for a socket if no host is given.
const SOCKET_DIRECTORIES: [&str; 2] = ["/var/run/postgresql", "/tmp"];

pub(crate) struct Address {
    pub(crate) hosts: Vec<Host>,
    parameters: Parameters,
    /// How long one address may take to accept a login.
    pub(crate) connect_timeout: Duration,
    pub(crate) must_be_writable: bool,
    /// The URL without user, password and parameters.
    pub(crate) label: String,
}

pub(crate) struct Host {
    /// A name, an address, or the directory of a socket.
    name: String,
    port: u16,
    config: Config,
    /// The addresses of `name` whose last login has failed, the latest last.
    failed: Mutex<Vec<IpAddr>>,
}

impl Address {
    pub(crate) fn parse(url: &str, options: &PostgresOptions) -> Result<Self> {
        let parameters = Parameters::of(url)?;
        let common = common_config(&parameters)?;
        let list = |name| parameters.text(name).unwrap_or_default();
        let [names, addresses, ports] = ["host", "hostaddr", "port"].map(list);
        let [names, addresses, ports] =
            [&names, &addresses, &ports].map(|it| Vec::from_iter(it.split(',').map(str::trim)));
        let count = names.len().max(addresses.len());
        let fits = |list: &[&str]| list == [""] || list.len() == count;
        if !(fits(&names) && fits(&addresses) && (ports.len() == 1 || fits(&ports))) {
            return Err(invalid("the numbers of hosts, addresses and ports differ"));
        }
        let host = |index| {
            let [name, address, port] = [&names, &addresses, &ports].map(|it| it[index % it.len()]);
            Host::new(common.clone(), name, address, port)
        };
        let (hosts, labels): (_, Vec<_>) = (0..count).map(host).collect::<Result<_>>()?;
        let database = common.get_dbname().unwrap_or_default();
        let this = Self {
            label: format!("postgres://{}/{database}", labels.join(",")),
            hosts,
            must_be_writable: parameters.bytes("target_session_attrs") == Some(b"read-write"),
            connect_timeout: match parameters.number::<i32>("connect_timeout")? {
                None => CONNECT_TIMEOUT,
                Some(..=0) => options.timeout,
                Some(seconds) => Duration::from_secs(seconds.unsigned_abs().into()),
            },
            parameters,
        };
        (0..count).try_for_each(|host| this.login(host, options).map(drop))?;
        Ok(this)
    }

    /// Returns the settings for a new connection. Reads the passwords and certificates again, since they may be renewed.
    pub(crate) fn login(&self, host: usize, options: &PostgresOptions) -> Result<(Config, Tls)> {
        let (
            Host {
                name, port, config, ..
            },
            parameters,
        ) = (&self.hosts[host], &self.parameters);
        let (mut config, is_socket) = (config.clone(), name.starts_with('/'));
        if is_socket && parameters.bytes("requirepeer").is_some() {
            let advice = "protect the socket's directory instead";
            return Err(parameters.refusal("requirepeer", advice));
        }
        let tls = Tls::of(parameters, is_socket)?;
        config.ssl_mode(tls.mode);
        if tls.mode != SslMode::Disable {
            config.ssl_negotiation(tls.negotiation);
        }
        let is_local = SOCKET_DIRECTORIES.contains(&&**name);
        let key = [
            if is_local { "localhost" } else { name },
            &port.to_string(),
            config.get_dbname().unwrap_or_default(),
            config.get_user().unwrap_or_default(),
        ];
        if let Some(password) = password::find(options, parameters, key)? {
            config.password(password);
        }
        Ok((config, tls))
    }
}

impl Host {
    /// Also returns the host's part of [`Address::label`].
    fn new(mut config: Config, name: &str, address: &str, port: &str) -> Result<(Self, String)> {
        let name = if name.is_empty() { address } else { name };
        let (name, own_port) = match name.starts_with('/') || name.parse::<Ipv6Addr>().is_ok() {
            true => (name, ""),
            false => split_port(name)?,
        };
        let given = [own_port, port].into_iter().find(|it| !it.is_empty());
        let port = given.map_or(Ok(5432), str::parse);
        let port = port.map_err(|_| invalid("a port is not a number up to 65535"))?;
        let has_socket = |it: &&str| Path::new(it).join(format!(".s.PGSQL.{port}")).exists();
        let name = match name {
            "" => SOCKET_DIRECTORIES
                .into_iter()
                .find(has_socket)
                .unwrap_or("localhost"),
            name => name,
        };
        config.host(name).port(port);
        if !address.is_empty() {
            config.hostaddr((address.parse()).map_err(|_| invalid("hostaddr is no IP address"))?);
        }
        let mut label = match name.parse::<Ipv6Addr>() {
            Ok(_) => format!("[{name}]"),
            Err(_) => name.replace('/', "%2F").replace(':', "%3A"),
        };
        label.extend(given.map(|_| format!(":{port}")));
        // With an address, the connection uses TCP whatever the name is.
        let name = if !address.is_empty() && name.starts_with('/') {
            address
        } else {
            name
        };
        let name = name.to_owned();
        Ok((
            Self {
                name,
                port,
                config,
                failed: Mutex::default(),
            },
            label,
        ))
    }

    /// Calls `open` for each address of the host until one works, so that each has its own timeout, as in libpq.
    pub(crate) fn try_addresses(
        &self,
        config: Config,
        timeout: Duration,
        open: impl Fn(Config) -> Result<Connection, Fault>,
    ) -> Result<Connection, Fault> {
        if self.name.starts_with('/') || !config.get_hostaddrs().is_empty() {
            return open(config);
        }
        let unknown = |why| Fault::Transient(format!("cannot find the host's address: {why}"));
        let found = wait(timeout, lookup_host((&*self.name, self.port)))?;
        let found = found.ok_or_else(|| unknown(silence(timeout)))?;
        let found = found.map_err(|it| unknown(it.to_string()))?;
        let mut addresses = Vec::from_iter(found.map(|it| it.ip()));
        if config.get_load_balance_hosts() == LoadBalanceHosts::Random {
            addresses.sort_by_cached_key(|_| random());
        }
        // A silent address would otherwise delay every new connection.
        let mut failed = lock(&self.failed);
        failed.retain(|it| addresses.contains(it));
        addresses.sort_by_key(|address| failed.iter().position(|it| it == address));
        drop(failed);
        let mut fault = unknown("it has none".to_owned());
        for address in addresses {
            let mut config = config.clone();
            config.hostaddr(address);
            let (opened, mut failed) = (open(config), lock(&self.failed));
            failed.retain(|it| *it != address);
            match opened {
                Ok(connection) => return Ok(connection),
                // A refused login says more than another address's silence.
                Err(_) if matches!(fault, Fault::Setup(..)) => {}
                Err(later) => fault = later,
            }
            failed.push(address);
        }
        Err(fault)
    }
}

fn common_config(parameters: &Parameters) -> Result<Config> {
    refuse_unsupported(parameters)?;
    let mut config = Config::new();
    let user = parameters.text("user").or_else(|| whoami::username().ok());
    let user = user.ok_or_else(|| invalid("the user is missing"))?;
    config
        .dbname(parameters.text("dbname").unwrap_or(user.clone()))
        .user(user);
    let names = ["application_name", "fallback_application_name"].map(|it| parameters.text(it));
    config.application_name(
        names
            .into_iter()
            .flatten()
            .next()
            .unwrap_or("proglog".into()),
    );
    parameters.text("options").map(|it| config.options(it));
    let bindings = [
        ("disable", ChannelBinding::Disable),
        ("prefer", ChannelBinding::Prefer),
        ("require", ChannelBinding::Require),
    ];
    (parameters.choice("channel_binding", &bindings)?).map(|it| config.channel_binding(it));
    let orders = [
        ("disable", LoadBalanceHosts::Disable),
        ("random", LoadBalanceHosts::Random),
    ];
    (parameters.choice("load_balance_hosts", &orders)?).map(|it| config.load_balance_hosts(it));

    // Zero or less means the system's default.
    let positive =
        |name| -> Result<Option<u32>> {
            Ok((parameters.number::<i32>(name)?)
                .and_then(|it| it.try_into().ok().filter(|it| *it > 0)))
        };
    let seconds = |count: u32| Duration::from_secs(count.into());
    config.keepalives(parameters.number::<i32>("keepalives")? != Some(0));
    positive("keepalives_idle")?.map(|it| config.keepalives_idle(seconds(it)));
    positive("keepalives_interval")?.map(|it| config.keepalives_interval(seconds(it)));
    (positive("keepalives_count")?.or(positive("keepalives_retries")?))
        .map(|it| config.keepalives_retries(it));
    positive("tcp_user_timeout")?.map(|it| config.tcp_user_timeout(seconds(it) / 1000));
    Ok(config)
}

/// Fails for a demand that we cannot meet.
fn refuse_unsupported(parameters: &Parameters) -> Result<()> {
    let only = |name, values: &[&str]| {
        parameters.choice(name, &Vec::from_iter(values.iter().map(|it| (*it, ()))))
    };
    only("gssencmode", &["disable", "prefer"])?;
    only("min_protocol_version", &["3.0"])?;
    only("replication", &["0", "false", "no", "off"])?;
    only("target_session_attrs", SESSION_TARGETS)?;
    // Channel binding works only with SCRAM, so requiring it requires that method.
    let is_bound = parameters.bytes("channel_binding") == Some(b"require");
    match parameters.text("require_auth") {
        Some(methods) if !(is_bound && methods.split(',').any(|it| it == "scram-sha-256")) => {
            let advice = "only scram-sha-256 can be required, with channel_binding=require";
            Err(parameters.refusal("require_auth", advice))
        }
        _ => Ok(()),
    }
}
