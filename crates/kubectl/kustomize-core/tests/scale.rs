//! Large inputs. With quadratic time, each of these takes many minutes.

use crate::host::{CONFIG_MAP, Memory};

fn lines(count: usize, line: impl Fn(usize) -> String) -> String {
    (0..count).map(line).collect()
}

#[test]
fn build_takes_linear_time_in_the_number_of_objects_and_patches() {
    const COUNT: usize = 10_000;
    let object = |n: usize, value: &str| {
        format!(
            "{{apiVersion: v1, kind: ConfigMap, metadata: {{name: a{n}}}, data: {{k: {value}}}}}"
        )
    };
    let patch = |n: usize| {
        let target =
            if n.is_multiple_of(2) { format!(", target: {{name: a{n}}}") } else { String::new() };
        format!("- {{patch: '{}'{target}}}\n", object(n, "new"))
    };

    let files = lines(COUNT, |n| format!("- {n}.yaml\n"));
    let fields = format!("namespace: b\nresources:\n{files}patches:\n{}", lines(COUNT, patch));
    let mut host = Memory::new(&[("kustomization.yaml", &fields)]);
    (0..COUNT).for_each(|n| host.add(&format!("{n}.yaml"), object(n, "old").as_bytes()));

    let objects = host.build(".").unwrap().objects;
    assert_eq!(objects.iter().filter(|it| it.value["data"]["k"] == "new").count(), COUNT);
}

#[test]
fn strategic_merge_takes_linear_time_in_the_length_of_lists_and_maps() {
    const COUNT: usize = 30_000;
    let objects = |value: &str| {
        let env = lines(COUNT, |n| format!("    - {{name: V{n}, value: {value}}}\n"));
        let data = lines(COUNT, |n| format!("  k{n}: {value}\n"));
        let pod =
            "apiVersion: v1\nkind: Pod\nmetadata: {name: a}\nspec:\n  containers:\n  - name: a";
        format!("{CONFIG_MAP}data:\n{data}---\n{pod}\n    env:\n{env}")
    };

    let host = Memory::new(&[
        ("kustomization.yaml", "resources: [r.yaml]\npatches: [{path: p.yaml}]"),
        ("r.yaml", &objects("old")),
        ("p.yaml", &objects("new")),
    ]);

    let text = host.build(".").unwrap().to_yaml();
    assert_eq!((text.matches(": new").count(), text.matches(": old").count()), (2 * COUNT, 0));
}
