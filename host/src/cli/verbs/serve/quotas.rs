//! The options of `proglog serve` that limit tenants.

use clap::Args;
use proglog_server::{Quota, Quotas};

use crate::cli::options::parse_bytes;

const NONE: &str = "none";

/// Defines the options for one kind of tenant, with the library's defaults. In the help texts, `$owner` names the
/// subject of the storage limits, and `$who` the subject of the other limits.
macro_rules! tenant_args {
    ($name:ident, $kind:ident, $owner:literal, $who:literal) => {
        tenant_args!($name, $kind, $who,
            streams_max "streams-max" "N" parse_count "Maximum number of streams created by " $owner,
            forks_max "forks-max" "N" parse_count "Maximum number of forks created by " $owner,
            bytes_max "bytes-max" "BYTES" parse_size "Maximum total size of the streams created by " $owner,
            rate_max "rate-max" "N" parse_rate "Maximum requests a second of " $who,
            live_readers_max "live-readers-max" "N" parse_count "Maximum concurrent live reads of " $who,
            readers_max "readers-max" "N" parse_count "Maximum named readers in one log of " $owner);
    };
    ($name:ident, $kind:ident, $who:literal, $($field:ident $flag:literal $value:literal $parse:ident $help:literal $whose:literal),*) => {
        #[derive(Debug, Args)]
        struct $name {
            $(#[arg(
                id = concat!(stringify!($kind), "_", stringify!($field)),
                long = concat!(stringify!($kind), "-", $flag),
                help = with_default(concat!($help, $whose), Quotas::default().$kind.$field),
                value_name = $value,
                value_parser = $parse,
                allow_hyphen_values = true,
            )]
            $field: Option<u64>,)*
            #[arg(
                id = concat!(stringify!($kind), "_share"),
                long = concat!(stringify!($kind), "-share"),
                help = with_default(
                    concat!("Percentage of the free memory, connections and threads for ", $who),
                    Quotas::default().$kind.share_percent.into(),
                ),
                value_name = "PERCENT",
                value_parser = parse_percent,
                allow_hyphen_values = true,
            )]
            share: Option<u8>,
        }

        impl $name {
            fn apply(&self, quota: &mut Quota) {
                $(quota.$field = self.$field.unwrap_or(quota.$field);)*
                quota.share_percent = self.share.unwrap_or(quota.share_percent);
            }
        }
    };
}

tenant_args!(
    TokenQuotaArgs,
    token,
    "each token of the tokens file",
    "each token of the tokens file"
);
tenant_args!(
    UserQuotaArgs,
    user,
    "each user of an identity provider",
    "each user of an identity provider or of short-lived tokens"
);

#[derive(Debug, Args)]
#[command(next_help_heading = "Limits (`none` lifts a maximum)")]
pub(super) struct QuotaArgs {
    #[command(flatten)]
    token: TokenQuotaArgs,
    #[command(flatten)]
    user: UserQuotaArgs,
    #[arg(long, value_name = "N", value_parser = parse_count, allow_hyphen_values = true)]
    #[arg(help = with_default("Maximum named readers in one log", Quotas::default().readers_max))]
    readers_max: Option<u64>,
    #[arg(long, value_name = "BYTES", value_parser = parse_size, allow_hyphen_values = true)]
    #[arg(help = with_default("Maximum size of a header that a stream stores", Quotas::default().header_bytes_max))]
    header_bytes_max: Option<u64>,
}

impl QuotaArgs {
    pub(super) fn quotas(&self) -> Quotas {
        let mut quotas = Quotas::default();
        self.token.apply(&mut quotas.token);
        self.user.apply(&mut quotas.user);
        quotas.readers_max = self.readers_max.unwrap_or(quotas.readers_max);
        quotas.header_bytes_max = self.header_bytes_max.unwrap_or(quotas.header_bytes_max);
        quotas
    }
}

fn with_default(help: &str, default: u64) -> String {
    let default = match default {
        u64::MAX => NONE.to_owned(),
        bytes if bytes.trailing_zeros() >= 30 => format!("{}G", bytes >> 30),
        number => number.to_string(),
    };
    format!("{help} [default: {default}]")
}

fn parse_count(text: &str) -> Result<u64, String> {
    match text {
        NONE => Ok(u64::MAX),
        _ => text
            .parse()
            .map_err(|_| format!("give a whole number, or `{NONE}`")),
    }
}

fn parse_rate(text: &str) -> Result<u64, String> {
    let rate = parse_count(text).ok().filter(|&it| it > 0);
    rate.ok_or_else(|| format!("give a whole number above 0, or `{NONE}`"))
}

fn parse_size(text: &str) -> Result<u64, String> {
    match text {
        NONE => Ok(u64::MAX),
        _ => parse_bytes(text),
    }
}

fn parse_percent(text: &str) -> Result<u8, String> {
    let percent = text.trim_suffix('%').parse().ok();
    (percent.filter(|it| (1..=100).contains(it))).ok_or_else(|| "give 1 to 100".to_owned())
}
