//! Tests the image formats that Go's tools write and containerd accepts.

use std::fs;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::PathBuf;
use std::process::Command;

use knarr_json_core::{Value, json};

use crate::pull::{Fixture, as_user, fixture};
use crate::support::{Fake, Image, Reply, architecture, digest, tar_of};

fn plain(name: &str, edit_config: impl Fn(&mut Value)) -> Image {
    Image::of(&[tar_of(name, b"1")], edit_config, |_| ())
}

/// An index of images, each with a `platform` or `null`.
fn index(entries: &[(&Image, Value)]) -> Image {
    let descriptor = |(image, platform): &(&Image, Value)| {
        let digest = digest(&image.manifest);
        json!({"digest": digest, "size": image.manifest.len(), "platform": platform})
    };

    let manifest = json!({"mediaType": "application/vnd.oci.image.index.v1+json",
        "schemaVersion": 2, "manifests": entries.iter().map(descriptor).collect::<Vec<_>>()});
    let manifest = manifest.to_string().into_bytes();
    let parts = entries.iter().flat_map(|(image, _)| image.parts.clone());
    let parts = parts.chain([(digest(&manifest), manifest.clone())]).collect();
    Image { manifest, parts, layers: Vec::new() }
}

/// A file's blocks, whose header states `size` whatever the length of `contents`.
fn entry(name: &str, pax: &[(&str, &[u8])], size: u64, contents: &[u8]) -> Vec<u8> {
    let mut builder = tar::Builder::new(Vec::new());
    builder.append_pax_extensions(pax.iter().copied()).unwrap();
    let mut header = tar::Header::from_byte_slice(&tar_of(name, b"")[..512]).clone();
    header.set_size(size);
    header.set_cksum();
    builder.append(&header, contents).unwrap();
    builder.get_ref().clone()
}

impl Fixture {
    async fn top_layer(&self, image: Image) -> PathBuf {
        let id = self.pull(image).await.unwrap().id;
        self.store.unpacked(&id).unwrap().rootfs.lower[0].clone().into()
    }
}

#[tokio::test]
async fn pax_size_record_overrides_the_header() {
    // Files of 8 GiB or more have this form. The contents are a tar: they must not be read as one.
    let inner = tar_of("smuggled", b"x");
    let size = inner.len().to_string();
    let layer = [entry("big", &[("size", size.as_bytes())], 0, &inner), tar_of("next", b"2")];
    let fixture = fixture();
    let top = fixture.top_layer(Image::of(&[layer.concat()], |_| (), |_| ())).await;
    assert_eq!(fs::read(top.join("big")).unwrap(), inner);
    assert!(top.join("next").exists() && !top.join("smuggled").exists());
}

#[tokio::test]
async fn broken_tar_framing_is_refused() {
    let mut wrong_checksum = tar_of("a", b"1");
    wrong_checksum[0] = b'b';
    for (layer, reason) in [
        (entry("a", &[("size", b"9663676416")], 0, b"short"), "truncated"),
        (entry("a", &[("size", b"-1")], 0, b""), "negative"),
        (tar_of("a", b"1")[..100].to_vec(), "truncated"),
        (wrong_checksum, "checksum"),
    ] {
        let error = fixture().pull(Image::of(&[layer], |_| (), |_| ())).await.unwrap_err();
        assert!(error.to_string().contains(reason), "{error}");
    }
}

#[tokio::test]
async fn extended_attributes_may_hold_line_feeds() {
    // `setcap cap_dac_override,cap_fowner=ep`: bits 1 and 3 are 0x0a.
    let mut capability = [0; 20];
    capability[..5].copy_from_slice(&[1, 0, 0, 2, 0x0a]);
    let attributes: [(&str, &[u8]); 2] =
        [("SCHILY.xattr.security.capability", &capability), ("SCHILY.xattr.user.a", b"\n9 a=b\n")];

    let fixture = fixture();
    let top =
        fixture.top_layer(Image::of(&[entry("a", &attributes, 1, b"1")], |_| (), |_| ())).await;

    for (key, wanted) in attributes {
        let name = key.trim_start_matches("SCHILY.xattr.");
        let mut value = [0; 64];
        let length = rustix::fs::getxattr(top.join("a"), name, &mut value).unwrap();
        assert_eq!(&value[..length], wanted);
    }
}

#[tokio::test]
async fn baseline_variant_is_chosen_regardless_of_index_order() {
    let newer = plain("newer", |_| ());
    let baseline = plain("baseline", |_| ());
    let platform =
        |variant| json!({"os": "linux", "architecture": architecture(), "variant": variant});
    let fixture = fixture();
    let top =
        fixture.top_layer(index(&[(&newer, platform("v4")), (&baseline, platform(""))])).await;
    assert!(top.join("baseline").exists());
}

#[tokio::test]
async fn foreign_architecture_is_rejected_only_from_an_unlabelled_index() {
    let foreign = plain("a", |config| config["architecture"] = "s390x".into());
    fixture().pull(foreign.clone()).await.unwrap();
    let native = json!({"os": "linux", "architecture": architecture()});
    fixture().pull(index(&[(&foreign, native)])).await.unwrap();

    let windows = plain("a", |config| config["os"] = "windows".into());
    for image in [index(&[(&foreign, Value::Null)]), windows] {
        let error = fixture().pull(image).await.unwrap_err().to_string();
        assert!(error.contains("the image is for"), "{error}");
    }
}

#[tokio::test]
async fn image_config_accepts_nulls_and_any_letter_case() {
    let fixture = fixture();
    let nulls = json!({"User": null, "WorkingDir": null, "Volumes": {"/data": null}});
    fixture.pull(plain("a", |config| config["config"] = nulls.clone())).await.unwrap();
    let lower = json!({"entrypoint": ["/a"], "USER": "7"});
    let pulled = fixture.pull(plain("a", |config| config["config"] = lower.clone())).await.unwrap();
    assert_eq!(pulled.uid, Some(7));
    assert_eq!(fixture.store.unpacked(&pulled.id).unwrap().config.config.entrypoint, ["/a"]);
}

#[tokio::test]
async fn foreign_layer_is_fetched_from_its_urls_without_credentials() {
    let layer = tar_of("foreign", b"1");
    let served = layer.clone();
    let elsewhere = Fake::serve(move |request| match request.path.as_str() {
        "/layer?v=1" => Reply::ok(served.clone()),
        "/other" => Reply::ok(tar_of("foreign", b"2")),
        _ => Reply::of(401).with("WWW-Authenticate", "Basic"),
    });

    let registry = |path: &str| {
        let url = |path| format!("http://{}/{path}", elsewhere.address);
        let urls = json!(["file:///etc/passwd", url("private"), url(path)]);
        let edit = |manifest: &mut Value| manifest["layers"][0]["urls"] = urls.clone();
        let mut image = Image::of(std::slice::from_ref(&layer), |_| (), edit);
        image.parts.remove(&digest(&layer));
        Fake::serve(move |request| image.reply(request))
    };

    let fixture = fixture();
    let why = fixture.refused(&registry("other").name("a:1")).await.to_string();
    assert!(why.contains("digest mismatch"), "{why}");

    fixture.puller.pull(&registry("layer?v=1").name("a:1"), &as_user()).await.unwrap();
    let asked = elsewhere.asked("");
    assert!(asked.iter().all(|(request, _)| request.header("authorization").is_empty()));
}

fn single_layer(layer: Vec<u8>) -> Image {
    Image::of(&[layer], |_| (), |_| ())
}

/// An empty file, with an edit to its header.
fn edited(name: &str, edit: impl Fn(&mut tar::OldHeader)) -> Vec<u8> {
    let mut header = tar::Header::from_byte_slice(&tar_of(name, b"")[..512]).clone();
    edit(header.as_old_mut());
    header.set_cksum();
    header.as_bytes().to_vec()
}

/// containerd 2.1.9 unpacks the first three. The last is from Go's `archive/tar`.
#[tokio::test]
async fn blank_numbers_inner_dot_dot_and_v7_directories_are_accepted() {
    let layer = [
        edited("uid", |header| header.uid.fill(0)),
        edited("mtime", |header| header.mtime.fill(0)),
        entry("f", &[("path", b"a/x/../f")], 1, b"1"),
        edited("d", |header| {
            header.name[1] = b'/';
            header.linkflag = [0];
        }),
    ];

    let fixture = fixture();
    let top = fixture.top_layer(single_layer(layer.concat())).await;
    assert_eq!(fs::metadata(top.join("uid")).unwrap().uid(), 0);
    assert_eq!(fs::metadata(top.join("mtime")).unwrap().mtime(), 0);
    assert!(top.join("a/f").is_file() && !top.join("a/x").exists());
    assert!(top.join("d").is_dir());
}

#[tokio::test]
async fn sparse_files_from_gnu_tar_keep_their_contents_and_holes() {
    let fixture = fixture();
    let source = fixture.dir.path().join("holes");
    let file = fs::File::create(&source).unwrap();
    file.set_len(4 << 20).unwrap();
    file.write_all_at(b"one", 1 << 20).unwrap();
    file.write_all_at(b"two", 2 << 20).unwrap();

    for version in ["0.0", "0.1", "1.0"] {
        let mut tar = Command::new("tar");
        tar.args(["--format=posix", "--sparse-version", version, "-cSf", "-", "holes"]);
        let layer = tar.current_dir(fixture.dir.path()).output().unwrap().stdout;

        let unpacked = fixture.top_layer(single_layer(layer)).await.join("holes");
        assert!(fs::read(&unpacked).unwrap() == fs::read(&source).unwrap(), "{version}");
        assert!(fs::metadata(&unpacked).unwrap().blocks() < 1024, "{version}");
    }
}

#[tokio::test]
async fn sparse_file_must_fit_its_data_its_size_and_the_limit() {
    for (size, map, reason) in [
        ("1099511627776", "0,2", "too large"),
        ("9", "8,2", "malformed"),
        ("9", "1,1,1,1", "malformed"),
        ("9", "18446744073709551615,2", "malformed"),
        ("9", "0,1", "malformed"),
        ("9", "0,3", "malformed"),
        ("9", "0,2,4", "malformed"),
    ] {
        let pax = [("GNU.sparse.size", size.as_bytes()), ("GNU.sparse.map", map.as_bytes())];
        let error = fixture().pull(single_layer(entry("a", &pax, 2, b"12"))).await.unwrap_err();
        assert!(error.to_string().contains(reason), "{map}: {error}");
    }
}

/// containerd 2.1.9 unpacks the first two. Its decoder limits the window to 512 MiB.
#[tokio::test]
async fn zstd_may_start_with_a_skippable_frame_and_have_a_long_window() {
    let tar = tar_of("a", b"1");
    // RFC 8878: a frame with one raw block.
    let frame = |window_log: u8| {
        let mut frame = vec![0x28, 0xb5, 0x2f, 0xfd, 0, (window_log - 10) << 3];
        frame.extend_from_slice(&((tar.len() << 3) | 1).to_le_bytes()[..3]);
        frame.extend_from_slice(&tar);
        frame
    };
    let skippable = vec![0x50, 0x2a, 0x4d, 0x18, 1, 0, 0, 0, 7];
    let set_diff_id = |config: &mut Value| config["rootfs"]["diff_ids"] = json!([digest(&tar)]);

    for (layer, is_accepted) in
        [([skippable, frame(20)].concat(), true), (frame(28), true), (frame(30), false)]
    {
        let pulled = fixture().pull(Image::of(&[layer], set_diff_id, |_| ())).await;
        assert_eq!(pulled.is_ok(), is_accepted, "{pulled:?}");
    }
}

/// containerd 2.1.9 pulls it.
#[tokio::test]
async fn image_may_have_more_layers_than_docker_builds() {
    let fixture = fixture();
    let image = Image::of(&vec![tar_of("a", b"1"); 131], |_| (), |_| ());
    let id = fixture.pull(image).await.unwrap().id;
    assert_eq!(fixture.store.unpacked(&id).unwrap().rootfs.lower.len(), 131);
}
