//! The consent of a connected repository covers one commit, and only the findings that it names.

use super::*;

#[test]
#[ignore = "long: just test-full"]
fn consent_to_leave_volumes_does_not_replace_an_environment() {
    if !has_tools(&["git", "curl", "setpriv", "ssh-keygen"]) {
        return;
    }
    if !program().exists() {
        return crate::skipped::skipped("needs gitea: run .ci/install");
    }

    with_nodes(1, |stage| {
        stage.inside().enter();
        let forge = Forge::start(stage, "node-1");
        let add_staging =
            "echo 'environment.staging.env = { MODE = \"staging\", KEY = \"none\" }' >> nodectl.toml";
        forge.sh(&format!("{add_staging}; commit staged; nodectl deploy --environment staging")).unwrap();
        forge.sh("commit two; git push -q origin main").unwrap();

        let connect = "nodectl git repo add http://$GITEA/ada/shop --branch main --poll 1s \
            --token-file ~/gitea/ada.token --allow-http --no-webhook --leave-volumes $(git rev-parse HEAD)";
        forge.sh(connect).unwrap();
        let listed =
            forge.wait_for_output("nodectl git repo ls", "--accept replaced-environment:shop --commit");
        forge.wait_for_page("shop.example.com", "staged");

        let printed = listed.lines().find_map(|line| line.split_once("run: ")).unwrap().1;
        forge.sh(printed).unwrap();
        forge.wait_for_page("shop.example.com", "two");
    });
}
