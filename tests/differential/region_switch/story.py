"""Follows the guide from top to bottom, while users outside load pages and place orders."""

import time

from differential.checks import eventually, expect, expect_refusal
from differential.game_day.machine import switch_user
from differential.region_switch import postgres
from differential.region_switch.programs import APP_PASSWORD, SITE
from differential.region_switch.shop import TTL, start_shop
from differential.region_switch.site import Site, print_figure


class Story:
    def __init__(self, site: Site) -> None:
        self.site = site
        site.start_regions("etcd", "db")
        start_shop(site)
        postgres.start_database(site)
        eventually("the site", lambda: site.machines["users"].run("curl", "-sSf", f"https://{SITE}/"), "welcome")
        self.readers, self.buyers = (site.start_program("users", it, "user", it) for it in ("GET", "POST"))
        self.wait_for_users("eu")

    def wait_for_users(self, region: str) -> None:
        """Waits until users have reached only this region's ingress for longer than the TTL, and can order."""
        start = time.time()

        def list_recent() -> set[str]:
            since = time.time() - TTL - 1
            return {it.result or it.error for it in self.readers.read_calls(since) if since > start}

        eventually("the ingress that users reach", list_recent, {self.site.address(f"{region}-ingress")})
        self.buyers.wait_until_served()

    def check_pages(self, what: str, since: float) -> None:
        pages = self.readers.read_calls(since)
        expect(f"failed pages in {what}", [it for it in pages if it.error], [])
        pause = self.buyers.measure_pause(since)
        print_figure(f"{what}: none of {len(pages)} pages failed; no order for {pause:.1f} s")

    def check_access(self) -> None:
        """The server sees all of these clients as 127.0.0.1."""

        def run_as_app(*command: str) -> str:
            return self.site.machines["us-web"].run(*switch_user("app"), *command).strip()

        def connect(settings: str, host: str = "orders.db") -> str:
            source = f"host={host} dbname=shop connect_timeout=30 {settings}"
            return run_as_app("psql", "--no-password", "-Atc", "SELECT inet_client_addr()", source)

        expect("the client's address", connect(f"user=shop password={APP_PASSWORD}"), "127.0.0.1")
        member = "pg.us-1.members.db.svc.clusterset.local"
        for host in ("orders.db", member):
            for user in ("shop", "postgres", "replicator replication=true"):
                expect_refusal(lambda: connect(f"user={user}", host), "no password supplied")  # noqa: B023
        expect_refusal(lambda: connect("user=postgres password=wrong"), "password authentication failed")
        for url in (f"http://{member}:8008/health", "http://etcd.us-1.etcd.db.svc.clusterset.local:2379/version"):
            curl = ["curl", "-sS", "--max-time", "30", url]
            self.site.machines["us-db"].run(*switch_user("postgres"), *curl)
            # The reset can arrive while curl connects (7), sends (55) or receives (52, 56).
            code = run_as_app("sh", "-c", '"$@" >/dev/null; echo $?', "sh", *curl)
            assert code in ("7", "52", "55", "56"), f"{url}: curl exited with {code}"

    def rehearse(self) -> None:
        site, start = self.site, time.time()
        text = site.follow("eu-registry", "Rehearse the switch")
        (site.directory / "drill.txt").write_text(text)
        assert "without service" in text, text
        report = site.query("eu", "drill report")
        expect("the report", (report["outcome"], report["promotion"]["result"]), ("SUCCEEDED", "succeeded"))
        expect("the primary", postgres.wait_for_standbys(site), "us")
        self.check_pages("the drill", start)
        print_figure(f"the drill's report: {report['promotion']['pause_ms'] / 1000:.1f} s without service")

    def come_back(self) -> None:
        postgres.wait_for_standbys(self.site)
        start = time.time()
        self.site.follow("us-registry", "Move the primary back")
        expect("the primary", postgres.wait_for_standbys(self.site), "eu")
        if self.site.query("us", "drill list")["drills"]:
            self.site.follow("us-registry", "Let users return")
        self.wait_for_users("eu")
        self.check_pages("the way back", start)

    def evacuate(self) -> None:
        site, start = self.site, time.time()
        site.follow("us-registry", "Switch for longer")
        self.wait_for_users("us")
        expect("the primary", postgres.wait_for_standbys(site), "us")
        ingress = site.units["eu-ingress", "isthmus-ingress"]
        ingress.stop()
        self.readers.wait_until_served()
        self.check_pages("the evacuation", start)
        ingress.start()

    def lose_region(self) -> None:
        site, start = self.site, time.time()
        with site.powered_off("eu-"):
            eventually("a new primary", lambda: postgres.find_primary(site) in ("us", "ap"))
            primary = postgres.find_primary(site)
            self.wait_for_users("us")
            site.follow("us-registry", "Lose a region")

        # From the first page after the last that failed, so that a lucky early one does not count.
        pages = self.readers.read_calls(start)
        last_failed = max(it.start for it in pages if it.error)
        served = min(it.end for it in pages if it.start > last_failed)
        promoted = postgres.find_promotion_time(site, primary)
        written = min(it.end for it in self.buyers.read_calls(promoted) if it.result)
        print_figure(f"eu is dark: pages after {served - start:.1f} s, with a TTL of {TTL} s")
        print_figure(f"{primary} is promoted after {promoted - start:.1f} s; orders {written - promoted:.1f} s later")


def check_story(site: Site) -> None:
    story = Story(site)
    story.check_access()
    for leave in (story.rehearse, story.evacuate, story.lose_region):
        leave()
        story.come_back()
    postgres.check_no_write_lost(site, [story.buyers])
    expect("commands of the guide that did not run", site.guide.unused, set())
