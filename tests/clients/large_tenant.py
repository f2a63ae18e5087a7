"""Runs a join for small tenants until the server keeps a generic plan, and then for the large tenant, with psycopg2's defaults."""
import psycopg2

JOIN = """SELECT count(*) FROM contacts c JOIN orders o ON o.email = c.email AND o.tenant = c.tenant
          WHERE c.tenant = %s AND o.total < 30"""

connection = psycopg2.connect("")
cursor = connection.cursor()
cursor.execute("SET statement_timeout = '2s'")
connection.commit()
for writes_first in (False, True):
    for tenant in range(1, 81):
        cursor.execute(JOIN, (tenant,))
        connection.commit()
    if writes_first:
        cursor.execute("INSERT INTO t VALUES (0, 0)")
    cursor.execute(JOIN, (0,))
    assert cursor.fetchall() == [(6000,)]
    connection.commit()
