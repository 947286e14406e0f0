//! A store whose state files were emptied or garbled, as by a power cut.

use std::fs;
use std::path::{Path, PathBuf};

use knarr_images::Store;

use crate::pull::{Fixture, fixture};
use crate::support::Image;

fn root(fixture: &Fixture) -> PathBuf {
    fixture.dir.path().join("store")
}

/// The contents of all files below a folder.
fn contents(dir: &Path) -> Vec<Vec<u8>> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let read = |path: PathBuf| match path.is_dir() {
        true => contents(&path),
        false => vec![fs::read(path).unwrap()],
    };
    paths.flat_map(read).collect()
}

#[tokio::test]
async fn corrupt_name_index_is_restored_from_its_backup() {
    for garbage in [&b""[..], b"\0\0\0\0", b"{\"a"] {
        let fixture = fixture();
        let pulled = fixture.pull(Image::new(&[("one", b"1")])).await.unwrap();
        fs::write(root(&fixture).join("names.json"), garbage).unwrap();
        assert_eq!(Store::open(root(&fixture)).unwrap().list().unwrap(), [pulled]);
        assert_eq!(contents(&root(&fixture).join("damaged")), [garbage]);
        assert_ne!(fs::read(root(&fixture).join("names.json")).unwrap(), garbage);
    }
}

#[tokio::test]
async fn images_survive_a_lost_name_index_and_a_pull_retags_them() {
    let fixture = fixture();
    let image = Image::new(&[("one", b"1")]);
    let id = fixture.pull(image.clone()).await.unwrap().id;
    // Earlier releases kept no copy.
    let _ = fs::remove_file(root(&fixture).join("names.backup.json"));
    fs::write(root(&fixture).join("names.json"), "").unwrap();
    let error = fixture.store.list().unwrap_err().to_string();
    assert!(error.contains("store/names.json") && error.contains("restart"), "{error}");
    let listed = Store::open(root(&fixture)).unwrap().list().unwrap();
    assert!(listed[0].id == id && listed[0].repo_tags.is_empty());
    assert_eq!(fixture.pull(image).await.unwrap().repo_tags.len(), 1);
}

#[tokio::test]
async fn corrupt_image_or_layer_is_quarantined_and_can_be_pulled_again() {
    for file in ["record.json", "config.json", "size"] {
        let fixture = fixture();
        let image = Image::new(&[("one", b"1")]);
        let other = fixture.pull(Image::new(&[("two", b"2")])).await.unwrap();
        let id = fixture.pull(image.clone()).await.unwrap().id;

        let dir = match file {
            "size" => root(&fixture).join("layers").join(&image.layers[0]["sha256:".len()..]),
            _ => root(&fixture).join("images").join(&id["sha256:".len()..]),
        };
        fs::write(dir.join(file), "garbage").unwrap();

        assert_eq!(Store::open(root(&fixture)).unwrap().list().unwrap(), [other], "{file}");
        assert_eq!(fixture.pull(image).await.unwrap().id, id);
        fixture.store.remove(&id, &Default::default()).unwrap();
        assert!(contents(&root(&fixture).join("damaged")).contains(&b"garbage".to_vec()), "{file}");
    }
}
