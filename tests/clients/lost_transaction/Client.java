// Imports rows with pgjdbc. tests/interop/driver_table/lost_transactions.rs describes its input and output.

import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.SQLException;
import java.util.List;
import java.util.Scanner;

public class Client {
    public static void main(String[] arguments) {
        var input = new Scanner(System.in);
        while (input.hasNextLine()) {
            var fields = List.of(input.nextLine().split("\t"));
            // With this option, the driver sets the savepoints by itself.
            var hasAutosave = fields.get(0).endsWith("autosave");
            var url = "jdbc:postgresql://" + System.getenv("PGHOST") + ":" + fields.get(1) + "/" + System.getenv("PGDATABASE")
                + "?sslmode=disable" + (hasAutosave ? "&autosave=always" : "");
            try (var connection = DriverManager.getConnection(url, System.getenv("PGUSER"), "")) {
                connection.setAutoCommit(false);
                var answer = "committed";
                for (var row : fields.subList(3, fields.size())) {
                    if (insert(connection, "INSERT INTO imported VALUES (" + fields.get(2) + ", " + row + ")", hasAutosave)) {
                        answer += " " + row;
                    }
                }
                connection.commit();
                System.out.println(answer);
            } catch (SQLException error) {
                System.out.println("failed " + error.getSQLState());
            }
        }
    }

    static boolean insert(Connection connection, String sql, boolean hasAutosave) {
        try (var statement = connection.createStatement()) {
            if (hasAutosave) {
                statement.execute(sql);
                return true;
            }
            var savepoint = connection.setSavepoint();
            try {
                statement.execute(sql);
                connection.releaseSavepoint(savepoint);
                return true;
            } catch (SQLException error) {
                connection.rollback(savepoint);
                return false;
            }
        } catch (SQLException error) {
            return false;
        }
    }
}
