// Client for pgjdbc. tests/interop/driver_table/drivers.rs describes its input and output.

import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Scanner;

public class Client {
    public static void main(String[] arguments) throws SQLException {
        var sessions = new HashMap<String, Connection>();
        var input = new Scanner(System.in);
        while (input.hasNextLine()) {
            var fields = List.of(input.nextLine().split("\t"));
            var way = fields.get(1);
            var port = fields.get(2);
            var sql = fields.get(3);
            if (!sessions.containsKey(port + sql)) {
                sessions.put(port + sql, connect(way, port));
            }
            var connection = sessions.get(port + sql);
            var inTransaction = fields.get(4).equals("transaction");
            connection.setAutoCommit(!inTransaction);
            try {
                var values = new ArrayList<String>();
                for (var key : fields.subList(5, fields.size())) {
                    values.add(read(connection, sql, key));
                }
                if (inTransaction) {
                    connection.commit();
                }
                System.out.println(String.join(" ", values));
            } catch (SQLException error) {
                if (inTransaction) {
                    connection.rollback();
                }
                System.out.println("error " + error.getSQLState());
            }
        }
    }

    static Connection connect(String way, String port) throws SQLException {
        var url = "jdbc:postgresql://" + System.getenv("PGHOST") + ":" + port + "/" + System.getenv("PGDATABASE");
        var option = way.equals("default") ? "" : "&" + way;
        return DriverManager.getConnection(url + "?sslmode=disable" + option, System.getenv("PGUSER"), "");
    }

    static String read(Connection connection, String sql, String key) throws SQLException {
        try (var statement = connection.prepareStatement(sql.replace("$1", "?"))) {
            statement.setString(1, key);
            var rows = statement.executeQuery();
            rows.next();
            return rows.getString(1);
        }
    }
}
