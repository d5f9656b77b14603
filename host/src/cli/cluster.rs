//! The kinds of cluster that can keep a log, and their names in options.

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cluster {
    Nats,
    Postgres,
}

impl Cluster {
    pub(crate) const ALL: [Self; 2] = [Self::Nats, Self::Postgres];

    /// Returns the value of `--engine`, which is also the prefix of this cluster's options.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Nats => "nats",
            Self::Postgres => "postgres",
        }
    }

    pub(crate) fn of_option(option: &str) -> Option<Self> {
        let (prefix, _) = option.split_once('-')?;
        Self::ALL.into_iter().find(|it| it.name() == prefix)
    }
}
