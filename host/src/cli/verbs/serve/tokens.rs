//! The options of `proglog serve` that say which tokens it accepts.

use std::path::PathBuf;

use clap::{ArgGroup, Args};
use proglog_server::{IdentityProvider, ProviderKeys, Rights, Tokens};

use crate::cli::{failure::Failure, output::note};

#[derive(Debug, Args)]
#[command(next_help_heading = "Tokens")]
#[command(group = ArgGroup::new("jwt_keys").args(["jwks", "jwt_secret_file"]).requires_all(["jwt_issuer", "jwt_audience", "jwt_rules"]))]
#[command(group = ArgGroup::new("jwt_rules").multiple(true).args(["jwt_read", "jwt_append", "jwt_create", "jwt_summarize", "jwt_admin"]).requires("jwt_keys"))]
pub(super) struct TokenArgs {
    /// Require a token listed in this file
    ///
    /// `proglog token` adds tokens. The file is read again when it changes. /healthz, /readyz and /openapi.json
    /// need no token.
    #[arg(long, value_name = "FILE")]
    tokens: Option<PathBuf>,
    /// Accept JWTs signed with a key in this JSON Web Key Set
    ///
    /// The set is read again when it changes. Requests then need a JWT, or a token of --tokens.
    #[arg(long, value_name = "FILE|URL")]
    jwks: Option<String>,
    /// Accept JWTs signed with a shared secret in this file
    ///
    /// Each line is a secret of at least 32 bytes. The file is read again when it changes. PROGLOG_JWT_SECRET takes
    /// the secret itself.
    #[arg(long, value_name = "FILE")]
    jwt_secret_file: Option<PathBuf>,
    /// The `iss` that a JWT must have
    #[arg(long, value_name = "ISSUER", requires = "jwt_keys")]
    jwt_issuer: Option<String>,
    /// The `aud` that a JWT must have; may be repeated to allow several
    ///
    /// A JWT without `aud` must have it as `azp` or `client_id`. Commas separate audiences too.
    #[arg(long, value_name = "AUDIENCE", requires = "jwt_keys")]
    jwt_audience: Vec<String>,
    /// Let a JWT read these logs, such as 'user/{sub}/*'; may be repeated
    ///
    /// A name in braces is replaced by that claim. A claim that is missing or empty, or has / or * in it, gives no right.
    /// An array gives one for each element. {/groups} also takes paths such as /red, and {orgs.*} the keys of an object.
    /// A rule such as '{role=editor}docs/*' applies only if that claim has that value.
    /// GET /v1/token says why a rule gave a token no right.
    #[arg(long, value_name = "RULE", value_delimiter = ',')]
    jwt_read: Vec<String>,
    /// Let a JWT append to these logs; may be repeated
    #[arg(long, value_name = "RULE", value_delimiter = ',')]
    jwt_append: Vec<String>,
    /// Let a JWT create these streams; may be repeated
    #[arg(long, value_name = "RULE", value_delimiter = ',')]
    jwt_create: Vec<String>,
    /// Let a JWT store the summaries of these streams, which removes their history; may be repeated
    #[arg(long, value_name = "RULE", value_delimiter = ',')]
    jwt_summarize: Vec<String>,
    /// Let a JWT read, append to, create, summarize and delete these logs; may be repeated
    #[arg(long, value_name = "RULE", value_delimiter = ',')]
    jwt_admin: Vec<String>,
}

impl TokenArgs {
    /// Returns whether requests need a token.
    pub(super) fn are_given(&self) -> bool {
        self.tokens.is_some() || self.jwt_issuer.is_some()
    }

    pub(super) fn open(&self) -> Result<Option<Tokens>, Failure> {
        let invalid = |error| Failure::new("invalid_argument", error);
        let of_file = self.tokens.clone().map(Tokens::open).transpose();
        let of_file = of_file.map_err(invalid)?;
        Ok(match (of_file, self.provider().map_err(invalid)?) {
            (Some(tokens), Some(provider)) => Some(tokens.with_provider(provider)),
            (tokens, provider) => tokens.or(provider.map(Tokens::of_provider)),
        })
    }

    fn provider(&self) -> Result<Option<IdentityProvider>, String> {
        let Some(issuer) = &self.jwt_issuer else {
            return Ok(None);
        };
        let keys = match &self.jwks {
            Some(url) if url.contains("://") => {
                if is_exposed(url) {
                    note(
                        "the keys of --jwks cross the network unencrypted, and whoever changes them can sign tokens; use https://",
                    );
                }
                ProviderKeys::JwksUrl(url.clone())
            }
            Some(file) => ProviderKeys::JwksFile(file.into()),
            None => ProviderKeys::SecretFile(self.jwt_secret_file.clone().unwrap_or_default()),
        };
        let mut rules = Rights::default();
        rules.read.clone_from(&self.jwt_read);
        rules.append.clone_from(&self.jwt_append);
        rules.create.clone_from(&self.jwt_create);
        rules.summarize.clone_from(&self.jwt_summarize);
        rules.admin.clone_from(&self.jwt_admin);
        IdentityProvider::new(keys, issuer, &self.jwt_audience.join(","), &rules).map(Some)
    }
}

/// Returns whether `url` uses plain HTTP to a host other than localhost.
fn is_exposed(url: &str) -> bool {
    url.parse::<axum::http::Uri>().is_ok_and(|url| {
        url.scheme_str() == Some("http")
            && !matches!(url.host(), Some("localhost" | "127.0.0.1" | "[::1]"))
    })
}
