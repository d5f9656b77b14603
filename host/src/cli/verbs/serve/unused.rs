//! Finds the settings that have no effect, or none on streams.

use std::{env, net::SocketAddr, sync::Arc};

use clap::Command;
use proglog_server::Streams;
use tokio::{task::spawn_blocking, time::sleep};

use super::{SWEEP_EVERY, Serve};
use crate::cli::{
    cluster::Cluster,
    failure::Failure,
    output::note,
    secrets,
    variables::{self, given},
};

/// Each option that covers only the log at `/`, and what streams have instead.
const OF_ROOT: [(&str, &str); 4] = [
    (
        "retain-age",
        "for streams, use --stream-retain-age or `proglog configure`",
    ),
    (
        "retain-bytes",
        "for streams, use --stream-retain-bytes or `proglog configure`",
    ),
    (
        "durability",
        "an append to a stream is synced, unless its URL has ?durability=",
    ),
    ("initial-offset", "a new stream begins at 0"),
];

impl Serve {
    /// Fails if ignoring a setting could let strangers in, or put the records in another place. `verb` is the definition
    /// of `serve`.
    pub(super) fn refuse_unused(&self, verb: &Command) -> Result<(), Failure> {
        // The name was explained before the arguments were parsed.
        let misspelled = variables::unknown(verb).into_iter();
        let mut misspelled = misspelled
            .filter_map(|(name, meant)| Some(format!("rename {name} to {}, or remove it", meant?)));
        let unused = (misspelled.next())
            .or_else(|| self.unused_database())
            .or_else(unused_secret);
        unused.map_or(Ok(()), |it| Err(Failure::new("invalid_argument", it)))
    }

    fn unused_database(&self) -> Option<String> {
        let mut names = Cluster::ALL
            .into_iter()
            .filter(|_| self.engine.cluster(&self.dir).is_none())
            .map(Cluster::name)
            .filter(|it| !variables::is_empty(&format!("{it}-url")));
        let (setting, name) = names.find_map(|it| Some((given(&format!("{it}-url"))?, it)))?;
        Some(format!(
            "{setting} has no effect without PROGLOG_ENGINE={name}; set that, after `proglog mirror` has copied any \
             records from the directory {}, or remove {setting}",
            self.dir.display()
        ))
    }

    /// `verb` is the definition of `serve`.
    pub(super) fn warn_of_unused(&self, verb: &Command, address: Option<SocketAddr>) {
        for option in verb.get_arguments().filter_map(|it| it.get_long()) {
            if let Some((setting, why)) =
                given(option).and_then(|it| Some((it, self.why_unused(option)?)))
            {
                note(&format!("{setting} has no effect {why}"));
            }
        }
        if given("token").is_some() && !self.is_guarded() {
            note(
                "PROGLOG_TOKEN is for clients, and this server needs no token; to require one, see `proglog help token`",
            );
        }
        variables::unknown(verb).iter().filter(|it| it.1.is_none()).for_each(|(name, _)| {
            note(&format!("{name} is not a variable of the server, and has no effect; see `proglog help serve`"));
        });
        let port = env::var("PORT").ok().and_then(|it| it.parse::<u16>().ok());
        if address
            .zip(port)
            .is_some_and(|(address, port)| address.ip().is_unspecified() && address.port() != port)
        {
            note("PORT has no effect; to listen on that port, set PROGLOG_LISTEN=0.0.0.0:$PORT");
        }
    }

    fn why_unused(&self, option: &str) -> Option<String> {
        let (used, meant) = (self.engine.cluster(&self.dir), Cluster::of_option(option));
        let is_url = meant.is_some() && option.ends_with("-url");
        let why = match option {
            _ if meant.is_some() && meant != used => &format!("without --engine {}", meant?.name()),
            _ if is_url && self.dir.to_str().and_then(Cluster::of_url).is_some() => {
                "because --dir is a URL"
            }
            _ if !is_url && variables::is_empty(option) => "because it is empty",
            "disk-reserve" | "keep-removed" | "segment-bytes-max" => {
                &format!("with --engine {}", used?.name())
            }
            "user-streams-max" | "user-forks-max" | "user-bytes-max" | "user-readers-max"
                if given("jwt-issuer").is_none() =>
            {
                "without --jwt-issuer; the --token-… limits cover what short-lived tokens store"
            }
            _ if option.starts_with("user-") && !self.tokens.are_given() => {
                "without --tokens or --jwt-issuer"
            }
            _ if option.starts_with("token-") && given("tokens").is_none() => "without --tokens",
            _ => return None,
        };
        Some(why.to_owned())
    }
}

fn unused_secret() -> Option<String> {
    let secrets = [
        ("jwt-secret", "--jwt-issuer, and not beside --jwks or"),
        ("check-secret", "--check, and not beside"),
    ];
    secrets.into_iter().find_map(|(option, needed)| {
        let (variable, file) = (given(option)?, format!("{option}-file"));
        let is_unused = given(&file).is_some() || secrets::path_of(&file).is_none();
        is_unused.then(|| {
            format!("{variable} works only with {needed} --{file}; correct the options, or remove the variable")
        })
    })
}

/// Names the given options that leave streams out, as soon as the server has a stream.
pub(super) async fn warn_of_root_options(streams: Arc<Streams>) {
    let warnings = Vec::from_iter(OF_ROOT.iter().filter_map(|(option, advice)| {
        let setting = given(option).filter(|_| given(&format!("stream-{option}")).is_none())?;
        Some(format!("{setting} covers only the log at /; {advice}"))
    }));
    let has_any = move || streams.has_any();
    while !warnings.is_empty() && !spawn_blocking(has_any.clone()).await.unwrap_or(false) {
        sleep(SWEEP_EVERY).await;
    }
    warnings.iter().for_each(|it| note(it));
}
