//! The Cluster service: lists and changes the membership. Member attributes are published in the
//! store's settings; the flags apply until a member has published its own.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use knarr_etcdpb::etcdserverpb as pb;
use knarr_mvcc_core::{Change, Command, Keyspace, Refusal, Revision};
use knarr_store::group::consensus::{Member, Role};
use knarr_store::group::{
    GroupStatus, LEAVING, MEMBER_NOT_FOUND, MEMBERS, VERSION, agreed, former_members,
    promoted_after, recorded_ids, setting_key,
};
use knarr_store::{Store, StoreError};
use pb::cluster_server::Cluster;
use prost::Message as _;
use tokio::sync::watch;
use tonic::{Request, Response, Status};

use crate::errors::failed;
use crate::server::{EtcdServer, Named};

/// The prefix of the settings that record members' sites.
const SITES: &str = "sites/";
/// The prefix of the settings that mark members as out of space.
const FULL: &str = "full/";
/// The pause between attempts to join a group.
const PAUSE: Duration = Duration::from_millis(100);

/// A member's view of its group.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RaftStatus {
    pub(crate) leader: Option<u64>,
    pub(crate) commit: u64,
    pub(crate) applied: u64,
    pub(crate) is_learner: bool,
}

/// A member that joins the cluster on its own request: a follower, or a witness, which has no store
/// in which to publish its attributes.
#[derive(Clone, Debug)]
pub struct Joiner {
    /// An unused ID for a new member, or its existing one.
    pub id: u64,
    /// Whether it believes that it is already a member.
    pub has_joined: bool,
    /// Its role.
    pub member: Member,
    /// Its name and its URLs.
    pub named: Named,
    /// Its site.
    pub site: String,
}

/// Why a member may not join.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// It has the state of a former member.
    #[error("this member was removed from the cluster")]
    Removed,
    /// There is no group to join.
    #[error("this store is not replicated: start it once with --force-new-cluster")]
    NotReplicated,
    /// It would replace a live voter.
    #[error("{urls} is the URL of {member}, an active voting member: no other member can use it")]
    UrlInUse {
        /// The joiner's peer URLs.
        urls: String,
        /// The voter's name.
        member: String,
    },
    /// The group could not be read or changed.
    #[error(transparent)]
    Store(#[from] knarr_store::StoreError),
}

/// A member and its site.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SiteMember {
    /// The member ID.
    pub id: u64,
    /// The member's name.
    pub name: String,
    /// Its site, if configured.
    pub site: String,
    /// Its role.
    pub member: Member,
}

/// The settings that record a member and its site, or that delete them for `None`.
fn member_settings(id: u64, record: Option<(&pb::Member, &str)>) -> Vec<SettingUpdate> {
    let member = record.map(|(member, _)| member.encode_to_vec().into());
    let site = record.map(|(_, site)| Bytes::copy_from_slice(site.as_bytes()));
    let site = site.filter(|site| !site.is_empty());

    let mut facts = vec![
        (setting_key(MEMBERS, id), member),
        (setting_key(SITES, id), site),
        (setting_key(FULL, id), None),
    ];
    // A member may start while it is being removed, so the mark is deleted only with the record.
    facts.extend(record.is_none().then(|| (setting_key(LEAVING, id), None)));
    facts
}

/// A setting's key and value; `None` deletes it.
type SettingUpdate = (Bytes, Option<Bytes>);

impl EtcdServer {
    fn local_member(&self) -> pb::Member {
        pb::Member {
            id: self.store.identity().member,
            name: self.config.name.clone(),
            peer_ur_ls: self.config.peer_urls.clone(),
            client_ur_ls: self.config.client_urls.clone(),
            is_learner: false,
        }
    }

    /// The members that have participated in the cluster. If one of them joins with empty state, it
    /// has lost its disk.
    pub fn started_members(&self) -> Vec<u64> {
        let has_begun = |member: &pb::Member| {
            published_member(&self.store, member.id).is_some_and(|record| !record.name.is_empty())
        };
        self.members().iter().filter(|member| has_begun(member)).map(|member| member.id).collect()
    }

    /// The Raft group's status, if the store is replicated.
    pub fn group(&self) -> Option<watch::Receiver<GroupStatus>> {
        self.store.group()
    }

    /// The group's status. A standalone store is its own leader.
    pub(crate) fn raft_status(&self) -> RaftStatus {
        let local_id = self.store.identity().member;
        let Some(group) = self.store.group() else {
            let index = self.store.read(|keyspace, _| keyspace.index());
            return RaftStatus {
                leader: Some(local_id),
                commit: index,
                applied: index,
                is_learner: false,
            };
        };

        let GroupStatus { leader, commit, applied, members, .. } = group.borrow().clone();
        let is_learner = members.get(&local_id).is_some_and(|member| member.role == Role::Learner);
        RaftStatus { leader, commit, applied, is_learner }
    }

    /// The cluster ID.
    pub fn cluster(&self) -> u64 {
        self.store.identity().cluster
    }

    /// All members, sorted by ID.
    pub fn members(&self) -> Vec<pb::Member> {
        let Some(group) = self.store.group() else { return vec![self.local_member()] };
        let members = group.borrow().members.clone();

        let member = |(id, member): (u64, Member)| {
            let record = published_member(&self.store, id).unwrap_or_else(|| {
                let configured = self.config.members.get(&id).cloned().unwrap_or_default();
                pb::Member {
                    id,
                    name: configured.name,
                    peer_ur_ls: configured.peer_urls,
                    ..pb::Member::default()
                }
            });
            // A learner with a priority was added as a voter, and is only catching up.
            let is_learner = member.role == Role::Learner && member.priority == 0;
            pb::Member { is_learner, ..record }
        };

        members.into_iter().map(member).collect()
    }

    /// Waits until this member participates in its cluster, and publishes its attributes.
    pub async fn join(&self) {
        while let Err(error) = self.publish().await {
            tracing::warn!(%error, "failed to publish this member to its cluster; will retry");
            tokio::time::sleep(PAUSE).await;
            self.store.until_not_corrupt().await;
        }
    }

    /// Records this member's name and addresses, and clears the records of members that have
    /// left.
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn publish(&self) -> Result<(), StoreError> {
        self.store.fresh().await?;
        let local = self.local_member();
        let epoch = self.promoted_after();

        let mut departed = self.store.read(|keyspace, _| recorded_ids(keyspace, LEAVING));
        departed.retain(|id| *id != local.id && !self.is_member(*id));
        for id in departed {
            if self.store.group().is_some() {
                // The membership may be uncommitted, so this waits for the removal or repeats it.
                self.store.change_member(id, None).await?;
            }
            self.write_settings_in(epoch, member_settings(id, None)).await?;
        }

        self.update_member(local.id, member_settings(local.id, Some((&local, &self.config.site))))
            .await
    }

    fn is_member(&self, id: u64) -> bool {
        self.members().iter().any(|member| member.id == id)
    }

    /// Writes a member's settings; fails if it is removed first.
    async fn update_member(&self, id: u64, facts: Vec<SettingUpdate>) -> Result<(), StoreError> {
        self.write_settings_if(facts, || self.is_member(id), MEMBER_NOT_FOUND).await
    }

    /// The members and the former members, which a new epoch has to fence.
    pub fn members_and_former(&self) -> Vec<pb::Member> {
        self.members().into_iter().chain(self.former()).collect()
    }

    /// Writes settings, unless they already have these values.
    async fn write_settings(&self, facts: Vec<SettingUpdate>) -> Result<(), StoreError> {
        self.write_settings_if(facts, || true, "").await
    }

    /// The same; fails if [`Self::promoted_after`] is no longer `epoch`.
    async fn write_settings_in(
        &self,
        epoch: u64,
        facts: Vec<SettingUpdate>,
    ) -> Result<(), StoreError> {
        let refusal = "a promotion interrupted the request; check the member list";
        self.write_settings_if(facts, || self.promoted_after() == epoch, refusal).await
    }

    /// Writes the settings that differ. Fails with `refusal` unless `condition` holds before each
    /// attempt.
    async fn write_settings_if(
        &self,
        updates: Vec<SettingUpdate>,
        condition: impl Fn() -> bool,
        refusal: &str,
    ) -> Result<(), StoreError> {
        loop {
            let (expect, entries) = self.store.read(|keyspace, _| {
                let settings = keyspace.settings();
                let is_changed =
                    |(key, value): &&SettingUpdate| settings.get(key) != value.as_ref();
                let changed: Vec<SettingUpdate> =
                    updates.iter().filter(is_changed).cloned().collect();
                (settings.version(), changed)
            });

            if entries.is_empty() {
                return Ok(());
            }
            if !condition() {
                return Err(StoreError::Group(refusal.into()));
            }

            match self.store.command(Command::Settings(Change { expect, entries })).await {
                Err(StoreError::Refused(Refusal::SettingsChanged(_))) => {}
                result => return result.map(drop),
            }
        }
    }

    /// The members that have reported running out of space.
    pub(crate) fn full_members(&self) -> Vec<u64> {
        let members = self.members();
        let is_full = |id: &u64| {
            self.store
                .read(|keyspace, _| keyspace.settings().get(&setting_key(FULL, *id)).is_some())
        };
        members.into_iter().map(|member| member.id).filter(is_full).collect()
    }

    /// Publishes whether this member is out of space, and rejects writes that another member has no
    /// space for, since all members hold the same data.
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn share_room(&self) -> Result<(), StoreError> {
        let local_id = self.store.identity().member;
        let others = self.full_members().into_iter().filter(|id| *id != local_id);
        self.store.set_alarms(others.map(|id| setting_key(FULL, id)).collect());
        let is_full = self.store.weights().is_full();
        self.write_settings(vec![(setting_key(FULL, local_id), is_full.then(Bytes::new))]).await
    }

    /// The agreed cluster version, if any.
    pub fn agreed(&self) -> Option<u32> {
        self.store.read(|keyspace, _| agreed(keyspace))
    }

    /// Advances the cluster version, unless a downgrade job pins it. It never decreases.
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn agree(&self, version: u32) -> Result<(), StoreError> {
        loop {
            let expect = self.store.read(|keyspace, _| keyspace.settings().version());
            if self.is_downgrading() || self.agreed().is_some_and(|agreed| agreed >= version) {
                return Ok(());
            }
            let entries = vec![(VERSION, Some(version.to_string().into()))];
            match self.store.command(Command::Settings(Change { expect, entries })).await {
                Err(StoreError::Refused(Refusal::SettingsChanged(_))) => {}
                result => return result.map(drop),
            }
        }
    }

    /// The members from before another site's promotion that have not rejoined.
    pub fn former(&self) -> Vec<pb::Member> {
        let Some(group) = self.store.group() else { return Vec::new() };
        let members = group.borrow().members.clone();
        let former = self.store.read(|keyspace, _| former_members(keyspace, &members));
        former.into_iter().filter_map(|id| published_member(&self.store, id)).collect()
    }

    /// Whether another site was promoted while `id` was a member, and `id` has not rejoined.
    pub fn went_on_without(&self, id: u64) -> bool {
        self.promoted_after() > 0 && self.former().iter().any(|member| member.id == id)
    }

    /// The last revision before the latest promotion; 0 if there was none.
    pub fn promoted_after(&self) -> u64 {
        self.store.read(|keyspace, _| promoted_after(keyspace)).map_or(0, |last| last.0)
    }

    /// All members with their sites.
    pub fn members_with_sites(&self) -> Vec<SiteMember> {
        let Some(group) = self.store.group() else { return Vec::new() };
        let members = group.borrow().members.clone();
        let names = self.members().into_iter().map(|member| (member.id, member.name));
        let mut names: BTreeMap<u64, String> = names.collect();

        let placed = |(id, member)| {
            let site = self.store.read(|keyspace, _| {
                keyspace.settings().get(&setting_key(SITES, id)).cloned().unwrap_or_default()
            });
            let name = names.remove(&id);
            let site = String::from_utf8_lossy(&site).into_owned();
            SiteMember { id, name: name.unwrap_or_default(), site, member }
        };
        members.into_iter().map(placed).collect()
    }

    /// Adds or updates a member as requested, and records its attributes. A joiner with empty state
    /// has a new ID and replaces the member that had its URLs, without inheriting that member's
    /// Raft promises.
    ///
    /// # Errors
    /// The reason for the refusal.
    pub async fn admit(&self, joiner: Joiner) -> Result<(), JoinError> {
        let Joiner { id, has_joined, member, named, site } = joiner;
        let published = published_member(&self.store, id).unwrap_or_default();
        let record = pb::Member { id, name: named.name, peer_ur_ls: named.peer_urls, ..published };

        // This member's view of the membership may be stale.
        if !self.is_member(id) {
            self.store.fresh().await?;
        }
        let is_member = self.is_member(id);

        if has_joined {
            if !is_member {
                return Err(JoinError::Removed);
            }

            // A member that has not replayed its log yet asks without knowing its name and site.
            let has_attributes = !record.name.is_empty();
            // Record changes once there is a leader. Until then, the peers get them directly.
            if has_attributes && self.raft_status().leader.is_some() {
                self.update_member(id, member_settings(id, Some((&record, &site)))).await?;
            }
            return Ok(());
        }

        self.remove_url_conflicts(&record).await?;
        self.write_settings(member_settings(id, Some((&record, &site)))).await?;
        self.store.change_member(id, Some(member)).await?;
        tracing::info!(name = record.name, site, role = ?member.role, "member {id:x} has joined");
        Ok(())
    }

    /// Whether the leader considers a member in sync.
    async fn is_responsive(&self, id: u64) -> Result<bool, JoinError> {
        let standing = self.store.standing(Vec::new()).await?;
        Ok(standing.members.iter().any(|member| member.id == id && !member.is_late))
    }

    /// Removes the members that have a new member's URLs, unless they are responsive data voters.
    async fn remove_url_conflicts(&self, new: &pb::Member) -> Result<(), JoinError> {
        let Some(group) = self.store.group() else {
            return Err(JoinError::NotReplicated);
        };

        let members = group.borrow().members.clone();
        for old in self.members_and_former().into_iter().filter(|old| old.id != new.id) {
            if !old.peer_ur_ls.iter().any(|url| new.peer_ur_ls.contains(url)) {
                continue;
            }

            let is_voter = members.get(&old.id).is_some_and(|member| member.role == Role::Voter);
            if is_voter && self.is_responsive(old.id).await? {
                return Err(JoinError::UrlInUse {
                    urls: new.peer_ur_ls.join(","),
                    member: old.name,
                });
            }
            self.remove(old.id).await?;
        }
        Ok(())
    }

    /// Removes a member and its record.
    ///
    /// The call may be cancelled at any point. While a member is in the group, the others need its
    /// record to reach it and to recognise it after a disk loss. Once it is removed, a leftover
    /// record must not make it look like a former member. So the record is marked first and deleted
    /// last. A member that removes itself can no longer write, so the next member to start deletes
    /// its record. A promotion ends the call, because the new epoch needs the record for fencing.
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn remove(&self, id: u64) -> Result<(), StoreError> {
        let epoch = self.promoted_after();
        self.write_settings_in(epoch, vec![(setting_key(LEAVING, id), Some(Bytes::new()))]).await?;
        match self.store.change_member(id, None).await {
            Ok(()) if id == self.store.identity().member => Ok(()),
            Ok(()) => self.write_settings_in(epoch, member_settings(id, None)).await,
            Err(refusal @ StoreError::Group(_)) => {
                self.write_settings(vec![(setting_key(LEAVING, id), None)]).await.and(Err(refusal))
            }
            // The change may still take effect.
            Err(error) => Err(error),
        }
    }

    /// Demotes a voter to a learner.
    ///
    /// # Errors
    /// [`StoreError`].
    pub async fn demote(&self, id: u64) -> Result<(), StoreError> {
        // A leader of release 0.3.0 or earlier would add a member that has been removed.
        self.store.fresh().await?;
        if !self.is_member(id) {
            return Err(StoreError::Group(MEMBER_NOT_FOUND.into()));
        }
        // A learner with a priority would become a voter again.
        self.store.change_member(id, Some(Member { role: Role::Learner, priority: 0 })).await
    }

    fn administrator<T>(&self, request: &Request<T>) -> Result<(), Status> {
        let caller = self.caller(request)?;
        self.require_admin(&self.auth(), &caller)
    }

    /// Refuses URLs that a member other than `but` already has.
    fn check_free(&self, urls: &[String], but: Option<u64>) -> Result<(), Status> {
        let members = self.members().into_iter().filter(|member| Some(member.id) != but);
        match members.flat_map(|member| member.peer_ur_ls).any(|url| urls.contains(&url)) {
            true => Err(Status::failed_precondition("etcdserver: Peer URLs already exists")),
            false => Ok(()),
        }
    }

    fn find_member(&self, id: u64) -> Result<pb::Member, Status> {
        let known = self.members().into_iter().find(|member| member.id == id);
        known.ok_or_else(|| Status::not_found(format!("etcdserver: {MEMBER_NOT_FOUND}")))
    }
}

/// A member's published attributes.
fn published_member(store: &Store, id: u64) -> Option<pb::Member> {
    store.read(|keyspace, _| record(keyspace, id))
}

fn record(state: &Keyspace, id: u64) -> Option<pb::Member> {
    pb::Member::decode(state.settings().get(&setting_key(MEMBERS, id))?.clone()).ok()
}

impl Named {
    /// The name and the URLs that a state records for a member.
    pub fn recorded(state: &Keyspace, id: u64) -> Option<Self> {
        record(state, id).map(|member| Self { name: member.name, peer_urls: member.peer_ur_ls })
    }
}

#[tonic::async_trait]
impl Cluster for EtcdServer {
    async fn member_add(
        &self,
        request: Request<pb::MemberAddRequest>,
    ) -> Result<Response<pb::MemberAddResponse>, Status> {
        self.administrator(&request)?;
        if self.store.group().is_none() {
            return Err(Status::unimplemented(
                "etcdserver: this store is not replicated: start it once with \
                 --force-new-cluster, which makes it the first member of a cluster",
            ));
        }

        let pb::MemberAddRequest { peer_ur_ls, is_learner } = request.into_inner();
        self.fresh().await?;
        self.check_free(&peer_ur_ls, None)?;

        let mut id = [0; 8];
        getrandom::fill(&mut id).map_err(|error| Status::internal(error.to_string()))?;
        let id = u64::from_le_bytes(id);
        let member = pb::Member { id, peer_ur_ls, is_learner, ..pb::Member::default() };
        self.write_settings(member_settings(id, Some((&member, "")))).await.map_err(failed)?;

        // The member joins as a learner, and is promoted once it has caught up. As a voter it would
        // only weaken the quorum until then.
        let learner = Member { role: Role::Learner, priority: u8::from(!is_learner) };
        self.store.change_member(id, Some(learner)).await.map_err(failed)?;

        let header = self.header_now();
        let members = self.members();
        Ok(Response::new(pb::MemberAddResponse { header, member: Some(member), members }))
    }

    async fn member_remove(
        &self,
        request: Request<pb::MemberRemoveRequest>,
    ) -> Result<Response<pb::MemberRemoveResponse>, Status> {
        self.administrator(&request)?;
        let id = request.get_ref().id;
        self.find_member(id)?;
        if self.store.group().is_none() {
            return Err(Status::failed_precondition(
                "etcdserver: re-configuration failed due to not enough started members",
            ));
        }

        self.remove(id).await.map_err(failed)?;
        let header = self.header_now();
        let members = self.members();
        Ok(Response::new(pb::MemberRemoveResponse { header, members }))
    }

    async fn member_update(
        &self,
        request: Request<pb::MemberUpdateRequest>,
    ) -> Result<Response<pb::MemberUpdateResponse>, Status> {
        self.administrator(&request)?;
        let pb::MemberUpdateRequest { id, peer_ur_ls } = request.into_inner();
        let member = self.find_member(id)?;

        if peer_ur_ls != member.peer_ur_ls {
            self.check_free(&peer_ur_ls, Some(id))?;
            if self.store.group().is_none() {
                return Err(Status::unimplemented(
                    "etcdserver: this store is not replicated, so its peer URLs cannot be changed",
                ));
            }

            let moved = pb::Member { peer_ur_ls, ..member };
            let setting = (setting_key(MEMBERS, id), Some(moved.encode_to_vec().into()));
            if let Err(error) = self.update_member(id, vec![setting]).await {
                // If the member was removed meanwhile, report that instead.
                self.find_member(id)?;
                return Err(failed(error));
            }
        }

        let header = self.header_now();
        let members = self.members();
        Ok(Response::new(pb::MemberUpdateResponse { header, members }))
    }

    async fn member_list(
        &self,
        request: Request<pb::MemberListRequest>,
    ) -> Result<Response<pb::MemberListResponse>, Status> {
        if request.get_ref().linearizable {
            self.fresh().await?;
        }
        // As in etcd, the header of a member list has revision 0.
        let header = Some(self.header(Revision(0)));
        let members = self.members();
        Ok(Response::new(pb::MemberListResponse { header, members }))
    }

    async fn member_promote(
        &self,
        request: Request<pb::MemberPromoteRequest>,
    ) -> Result<Response<pb::MemberPromoteResponse>, Status> {
        self.administrator(&request)?;
        let id = request.get_ref().id;
        let not_learner = "etcdserver: can only promote a learner member";
        if !self.find_member(id)?.is_learner {
            return Err(Status::failed_precondition(not_learner));
        }

        let voter = Member { role: Role::Voter, priority: 0 };
        self.store.change_member(id, Some(voter)).await.map_err(failed)?;

        let header = self.header_now();
        let members = self.members();
        Ok(Response::new(pb::MemberPromoteResponse { header, members }))
    }
}
