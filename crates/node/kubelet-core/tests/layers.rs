//! The direction of imports between the crate's top-level modules.

use std::fs;
use std::path::{Path, PathBuf};

const LAYERS: [&str; 9] = [
    "stats",
    "sync",
    "container",
    "storage",
    "resource_managers",
    "node",
    "images",
    "pod",
    "error",
];

fn files_below(path: PathBuf) -> Vec<PathBuf> {
    if path.is_file() {
        return vec![path];
    }
    fs::read_dir(path).unwrap().flat_map(|entry| files_below(entry.unwrap().path())).collect()
}

#[test]
fn layer_imports_only_itself_and_later_layers() {
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    for (index, layer) in LAYERS.iter().enumerate() {
        let module = src.join(layer);
        let module = if module.is_dir() { module } else { module.with_extension("rs") };

        for file in files_below(module) {
            let text = fs::read_to_string(&file).unwrap();
            let product = text.split("#[cfg(test)]").next().unwrap();
            for path in product.split("crate::").skip(1) {
                let target = path.split([':', ';']).next().unwrap();
                assert!(LAYERS[index..].contains(&target), "{file:?} imports {target}");
            }
        }
    }
}
