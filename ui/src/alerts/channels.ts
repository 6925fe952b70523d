// The alert channels that the leader uses, from the pool's settings and from its file.

import { call, connection } from "../api/xenapi";
import { pool } from "../model/view";
import { useQuery } from "../use-query";

/** An entry of pool.get_alert_channels, with its name. */
export type AlertChannel = Record<"name" | "kind" | "source" | "problem", string>;

/** Return the channels. Undefined until they are loaded, and without permission. */
export function useAlertChannels(): AlertChannel[] | undefined {
  return useQuery(async () => {
    const found = Object.entries(await call("pool.get_alert_channels"));
    return found.map(([name, channel]) => ({ ...channel, name }) as AlertChannel);
  }, [JSON.stringify(pool.value?.other_config), connection.value]);
}
