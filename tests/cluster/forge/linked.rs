//! The submodules and Git LFS files of a connected repository.

use super::*;

/// A site with the private submodule `theme`, at a commit below its tip. That has the submodule `icons`, and a file in LFS.
const SITE: &str = r#"
origin="http://ada:$(cat ~/gitea/ada.token)@$GITEA/ada"
create() { api ada POST /user/repos "{\"name\": \"$1\", \"private\": true}"; git init -qb main ~/$1; cd ~/$1; }
link() { git submodule -q add $origin/$1.git $1; git config -f .gitmodules submodule.$1.url $2; }
publish() { commit $2; git push -q $origin/$1.git main; }

create payroll; publish payroll salaries
create icons; publish icons star
create theme; link icons "git@${GITEA%:*}:ada/icons.git"
oid=$(echo picture | sha256sum | cut -c-64)
echo picture | curl -fsS -X PUT -H 'Content-Type: application/octet-stream' --data-binary @- $origin/theme.git/info/lfs/objects/$oid/8
printf 'version https://git-lfs.github.com/spec/v1\noid sha256:%s\nsize 8\n' $oid > logo
echo 'logo filter=lfs' > .gitattributes
publish theme pinned

cd ~/shop; git rm -q Dockerfile nodectl.toml; echo home > index.html; link theme ../theme.git; publish shop site
git checkout -qb topic; link payroll ../payroll.git; commit topic; git push -q origin topic
git checkout -q main; rm -rf payroll
cd ~/theme; publish theme newer
nodectl git repo add http://$GITEA/ada/shop -a shop --branch main --allow-http --token-file ~/gitea/ada.token \
    --webhook-origin https://dash.corp.localhost
"#;

#[test]
#[ignore = "long: just test-full"]
fn a_connected_repository_has_its_submodules_and_lfs_files() {
    if !has_tools(&["git", "curl", "setpriv", "ssh-keygen"]) {
        return;
    }
    if !program().exists() {
        return crate::skipped::skipped("needs gitea: run .ci/install");
    }

    with_nodes(1, |stage| {
        stage.inside().enter();
        let forge = Forge::start(stage, &stage.leader());
        let get = |app: &str, path: &str| get_at(&forge.proxy, &format!("{app}.localhost"), path).unwrap();

        forge.sh(SITE).unwrap();
        forge.wait_for_page("shop.localhost", "home");
        for (path, content) in
            [("/theme/page", "pinned\n"), ("/theme/icons/page", "star\n"), ("/theme/logo", "picture\n")]
        {
            assert_eq!(get("shop", path).body_text(), content, "{:?}", forge.sh("nodectl releases shop"));
        }

        forge
            .sh(r#"api ada POST /repos/ada/shop/pulls '{"title": "Topic", "head": "topic", "base": "main"}'"#)
            .unwrap();
        forge.wait_for_page("shop-pr-1.localhost", "home");
        assert_eq!(get("shop-pr-1", "/theme/icons/page").body_text(), "star\n");
        assert_eq!(get("shop-pr-1", "/payroll/page").status, 404);
        forge.wait_for_output("nodectl releases shop-pr-1", "payroll stays empty: a pull request");

        let change = |setting: &str, page: &str| {
            let edit =
                format!("git config -f .gitmodules submodule.theme.{setting}; echo {page} > index.html");
            forge.sh(&format!("{edit}; commit {page}; git push -q origin main")).unwrap();
        };
        change("url ../absent.git", "broken");
        forge.wait_for_output("nodectl git repo ls -a shop -o json", "update = none");
        assert_eq!(get("shop", "/theme/page").body_text(), "pinned\n");
        change("update none", "plain");
        forge.wait_for_page("shop.localhost", "plain");
    });
}
