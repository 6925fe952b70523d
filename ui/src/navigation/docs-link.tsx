// A link to a page of the documentation, which the masters serve below the web UI.

import { server } from "../api/xenapi";
import { Icon } from "../icon";

/** `page` is a path below the directory docs, optionally with an anchor. It opens in a new browser tab. */
export const DocsLink = ({ page, label }: { page: string; label: string }) => (
  <a
    class="button quiet icon-only"
    href={`${server.value}/ui/docs/${page}`}
    target="_blank"
    rel="noopener"
    aria-label={label}
    title={label}
  >
    <Icon name="help" />
  </a>
);
