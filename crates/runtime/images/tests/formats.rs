//! Tests the image formats that Go's tools write and containerd accepts.

use std::fs;
use std::path::PathBuf;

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
