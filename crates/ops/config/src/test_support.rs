//! Parses command lines for this crate's tests.

use clap::{Args, Command};

/// The flags of `knarr SUBCOMMAND FLAG…`.
///
/// The values in the matches of `knarr::command()` have the types of another build of this crate,
/// so only its global flags are used.
pub(crate) fn parse<T: Args>(
    line: impl IntoIterator<Item: Into<String>>,
) -> Result<T, clap::Error> {
    let command = T::augment_args(Command::new("knarr")).args(knarr::command().get_arguments());
    let arguments = line.into_iter().skip(1).map(Into::into);
    T::from_arg_matches(&command.try_get_matches_from(arguments)?)
}
