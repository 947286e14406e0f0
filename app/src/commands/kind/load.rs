//! `kind load docker-image` and `kind load image-archive`.

use std::fs;
use std::path::Path;

use knarr_process::fatal::Fatal;

use super::flags::LoadFlags;
use super::{Kind, run_to_end};

impl Kind {
    pub(super) fn load_images(&self, mut flags: LoadFlags) -> Result<(), Fatal> {
        // `knarr images` prefers a file, such as the program that the image is named after.
        for image in &mut flags.sources {
            if !image.contains(':') && Path::new(image.as_str()).exists() {
                image.push_str(":latest");
            }
        }
        self.load(&flags)
    }

    pub(super) fn load_archives(&self, flags: &LoadFlags) -> Result<(), Fatal> {
        for archive in &flags.sources {
            fs::metadata(archive).map_err(|error| Fatal(format!("stat {archive}: {error}")))?;
        }
        self.load(flags)
    }

    fn load(&self, flags: &LoadFlags) -> Result<(), Fatal> {
        let name = self.name(&flags.name);
        let missing = || Fatal(format!("no nodes found for cluster {name:?}"));
        let cluster = self.find(&name).ok_or_else(missing)?;

        let mut import = self.knarr()?;
        import.args(["images", "--name", cluster.label(), "import"]);
        for node in flags.nodes.iter().filter(|node| !node.is_empty()) {
            import.arg(format!("--only-nodes={node}"));
        }

        run_to_end(import.arg("--").args(&flags.sources))
            .map_err(|error| Fatal(format!("failed to load image: {error}")))
    }
}
