//! `knarr restore`: a control plane as a backup has it, or as it was at a moment that the backup
//! knows; in a new data directory, or in place, while it runs.

use std::fs::{self, File};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use clap::Args;
use knarr_store::mvcc::{Item, Meta, Revision};
use knarr_store::{HashCheck, Past, read_etcd_snapshot};
use serde_json::Value;

use crate::backup::{Content, FILES, KEPT, STATE, read};
use crate::in_place::{self, BUMP};
use crate::process::Fatal;
use crate::s3::{Object, S3Flags};
use crate::snapshots::NewStoreFlags;
use crate::socket::{Question, ask};
use crate::{history, process, snapshots};

/// What to go back to, and where.
#[derive(Clone, Debug, Args)]
pub(crate) struct RestoreFlags {
    /// The cluster's name, if it is to have one.
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Where the control plane will keep its state; there must be none yet, unless it is to go back
    /// in place.
    #[arg(long, default_value = "/var/lib/knarr", value_name = "DIR")]
    data_dir: PathBuf,
    /// Only say whether the file is whole, and how far back it goes.
    #[arg(long, conflicts_with = "in_place")]
    check: bool,
    /// Have the control plane that runs on --data-dir go back, and with it all members of its
    /// group. Its keys and its configuration stay as they are.
    #[arg(long)]
    in_place: bool,
    /// Go back to this moment instead of the backup's own: a revision, a time such as
    /// 2026-11-28T12:00:00Z, or how long ago, such as -10m.
    #[arg(long, value_name = "MOMENT", allow_hyphen_values = true)]
    at: Option<String>,
    #[command(flatten)]
    s3: S3Flags,
    /// A file that `knarr backup` wrote, or s3://BUCKET/KEY. With --in-place and --at it can be
    /// left out: the control plane knows its own history.
    #[arg(value_name = "FILE", required_unless_present_all = ["in_place", "at"])]
    file: Option<PathBuf>,
}

/// Makes a data directory of a backup, once all of that is known to be whole, or has what runs on
/// one go back.
pub(crate) fn run(flags: &RestoreFlags) -> Result<(), Fatal> {
    let Some(file) = &flags.file else {
        let at = flags.at.as_deref().unwrap_or_default();
        return go_back(&flags.data_dir, history::items(&flags.data_dir, at)?);
    };
    let name = file.display();
    let content = match Object::named(&file.to_string_lossy(), &flags.s3)? {
        Some(object) => object.read().and_then(read),
        None => File::open(file).and_then(read),
    };
    let mut content = content.map_err(|error| Fatal(format!("{name}: {error}")))?;
    let items = items(&mut content, &name.to_string())?;
    if !flags.check && flags.at.is_none() && !flags.in_place {
        return begin(&flags.data_dir, &content, items);
    }
    let files = content.history.drain(..);
    let past = Past::restored(items, files).map_err(|error| Fatal(format!("{name}: {error}")))?;
    if flags.check {
        let count = content.entries.len() + 1;
        println!(
            "{name} is whole: {count} files, the state at revision {}, and what it was since {}",
            past.newest().0,
            past.oldest().0
        );
        return Ok(());
    }
    let then = match &flags.at {
        Some(at) => history::items_of(&past, at)?,
        None => past.items(past.newest())?,
    };
    match flags.in_place {
        true => {
            refuse_another(&flags.data_dir, &content)?;
            go_back(&flags.data_dir, then)
        }
        false => begin(&flags.data_dir, &content, then),
    }
}

/// The items of a backup's state, with the times that etcd's format has no place for.
fn items(content: &mut Content, name: &str) -> Result<Vec<Item>, Fatal> {
    let state =
        content.entries.remove(STATE).ok_or_else(|| Fatal(format!("{name} has no state")))?;
    let items = read_etcd_snapshot(&state, HashCheck::Required);
    let mut items = items.map_err(|error| Fatal(format!("{name}: {error}")))?;
    // After the numbers, which come first.
    items.splice(1..1, content.marks.drain(..).map(Item::Mark));
    Ok(items)
}

/// Makes a data directory. Somebody may have seen revisions that came after the backup: those that
/// are written from now on are newer.
fn begin(data: &Path, content: &Content, mut items: Vec<Item>) -> Result<(), Fatal> {
    if let Some(there) = KEPT.iter().map(|kept| data.join(kept)).find(|path| path.exists()) {
        return Err(Fatal(format!(
            "{} is there already: choose another --data-dir, or go back --in-place",
            there.display()
        )));
    }
    if let Some(Item::Meta(meta)) = items.first_mut() {
        let revision = Revision(meta.revision.0 + BUMP);
        *meta = Meta { revision, compacted: revision, ..*meta };
    }
    let target = NewStoreFlags { data_dir: data.to_owned(), skip_hash_check: false };
    snapshots::restore_items(items, &target)?;
    for (entry, text) in &content.entries {
        let path = match entry.strip_prefix("etc/") {
            Some(_) => Path::new("/").join(entry),
            None => data.join(entry),
        };
        if path.exists() {
            println!("{} stays as it is here", path.display());
            continue;
        }
        let dir = path.parent().unwrap_or(data);
        fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        knarr_pki::write_private(&path, text)?;
        // Not written there: whoever made the backup would choose any file of this machine.
        if let Some(was) = entry.strip_prefix(FILES) {
            println!("{} was {was}: move it to where the server's flags name it", path.display());
        }
    }
    Ok(())
}

/// The keys of another cluster would fit neither its Secrets nor its nodes.
fn refuse_another(data: &Path, content: &Content) -> Result<(), Fatal> {
    let own = fs::read(data.join("pki/ca.crt")).unwrap_or_default();
    match content.entries.get("pki/ca.crt") {
        Some(theirs) if *theirs != own => Err(Fatal(format!(
            "the backup is of another cluster than that of {}: its keys are others",
            data.display()
        ))),
        _ => Ok(()),
    }
}

/// Has what runs on a data directory go back to a state.
fn go_back(data: &Path, then: Vec<Item>) -> Result<(), Fatal> {
    let state = in_place::encode(then);
    let data = data.to_owned();
    process::run(|_| async move {
        let told: Value = ask(&data, Question::GoBack, &state).await.map_err(|error| {
            Fatal(format!("no control plane answers at {} ({error})", data.display()))
        })?;
        if let Some(why) = told["refused"].as_str() {
            return Err(Fatal(why.to_owned()));
        }
        println!(
            "It is as it was, at revision {}: {} keys came back, {} changed, {} went.",
            told["revision"], told["created"], told["changed"], told["deleted"]
        );
        Ok(())
    })
}
